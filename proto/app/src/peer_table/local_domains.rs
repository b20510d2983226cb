//! The registrar's domains. Their URIs name registered users, so DNS does not resolve them (SIP.md
//! S6).

use callring_sip::registrar::Callee;
use callring_sip::uri::Uri;

use super::PeerTable;

impl PeerTable {
    /// Sets the domains that the cluster's registrar serves.
    pub fn set_local_domains(&mut self, domains: &[String]) {
        self.local_domains = domains.to_vec();
    }

    /// Returns the registrar's domain that `host` names. A host that is also configured as a peer's
    /// name belongs to that peer, and one that is an IP address names a server.
    #[must_use]
    pub fn local_domain(&self, host: &str) -> Option<&str> {
        let host = host.strip_suffix('.').unwrap_or(host);
        let domain = self
            .local_domains
            .iter()
            .find(|domain| domain.eq_ignore_ascii_case(host))?;

        let is_peer = self
            .peers
            .iter()
            .flat_map(|entry| &entry.rules.names)
            .any(|name| name.is_of(host));
        let is_address = host
            .trim_matches(['[', ']'])
            .parse::<std::net::IpAddr>()
            .is_ok();
        if is_peer || is_address {
            return None;
        }
        Some(domain)
    }

    /// Converts the address-of-record or GRUU of a local user into a target of the form
    /// `registered:user@domain`. Returns `None` for any other target.
    #[must_use]
    pub fn registered_target(&self, target: &str) -> Option<String> {
        if self.local_domains.is_empty() {
            return None;
        }

        let uri = Uri::parse(target).ok().filter(Uri::is_sip)?;
        let domain = self.local_domain(uri.host.as_str())?;
        let user = &format!("{}@{domain}", uri.user_text()?);
        let instance = uri.param("gr").filter(|value| !value.is_empty());
        Some(Callee { user, instance }.to_string())
    }
}
