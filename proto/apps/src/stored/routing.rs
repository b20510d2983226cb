//! Values that share a list with others in the stored layouts of forking and of the header policy.

use callring_app::{Binding, Callee};
use callring_sip::registrar::proxied;

use crate::routing::dialler::forking::{DeviceId, KnownDevices};
use crate::routing::{AddressField, HeaderPolicy};

// One list has both the IDs of devices with push notifications and the hashes of followed
// endpoints. Nothing marks the kind of an entry, so the list is only searched by value.
impl KnownDevices {
    /// Records that a dialled device supports push notifications.
    pub(crate) fn add_with_push(&mut self, device: DeviceId) {
        if !self.has_push(device) {
            self.0.push(device);
        }
    }

    pub(crate) fn has_push(&self, device: DeviceId) -> bool {
        self.0.contains(&device)
    }

    /// Returns the bindings that `callee` selects, and those of the endpoints that it has selected
    /// before. See [`proxied::follow`].
    pub(crate) fn follow(&mut self, callee: Callee<'_>, bindings: &[Binding]) -> Vec<Binding> {
        proxied::follow(callee, bindings, &mut self.0)
    }
}

// An address is an entry of `drop` in the form `Name: value`, which matches no header field.
impl HeaderPolicy {
    /// Replaces an address in the INVITE to every target. `value` has no tag.
    pub fn set_address(&mut self, field: AddressField, value: &str) {
        self.drop.retain(|rule| !rule.starts_with(prefix(field)));
        self.drop.push(format!("{}{value}", prefix(field)));
    }

    /// Returns the replacement for an address, if one is set.
    #[must_use]
    pub fn address(&self, field: AddressField) -> Option<&str> {
        self.drop
            .iter()
            .find_map(|rule| rule.strip_prefix(prefix(field)))
    }
}

/// Returns the start of the entry in [`HeaderPolicy::drop`] that holds this address.
const fn prefix(field: AddressField) -> &'static str {
    match field {
        AddressField::From => "From: ",
        AddressField::To => "To: ",
        AddressField::AssertedIdentity => "P-Asserted-Identity: ",
    }
}
