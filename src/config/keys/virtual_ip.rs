//! The keys of `[virtual_ip]`.

use callring_runtime::config_reader::keys::{Key, Text, declare_keys};

declare_keys! {
    pub(in crate::config) table "virtual_ip" with listed_as_written();

    /// An unused IPv4 or IPv6 address on the nodes' network, optionally with a prefix length, as in
    /// "10.0.0.10/24". Required.
    const ADDRESS: Key<Text> = Key::text("address", None).example(r#""10.0.0.10""#);

    /// The network interface that gets the address. Default: the interface on the address's
    /// network.
    const INTERFACE: Key<Text> = Key::text("interface", None).example(r#""eth0""#);

    /// A shell command that `callring vip` runs as root when its host gets the address, for a cloud
    /// that moves addresses through an API. It is repeated until it succeeds. Default: none.
    const ON_ACQUIRE: Key<Text> =
        Key::text("on_acquire", None).example(r#""/usr/local/sbin/assign-address""#);
}
