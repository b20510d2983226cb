//! Lets the `Keyring`, which installs renewed certificates and cluster keys, load them into a
//! running node.

use async_trait::async_trait;
use callring_proto::base::ids::MemberId;

use super::Node;
use crate::pki::Identity;
use crate::pki::issuer::KeyUser;

#[async_trait]
impl KeyUser for Node {
    fn name(&self) -> &str {
        Self::name(self)
    }

    fn member_id(&self) -> MemberId {
        Self::member_id(self)
    }

    async fn reload_identity(&self, identity: Identity) -> Result<(), String> {
        Self::reload_identity(self, identity)
            .await
            .map_err(|error| error.to_string())
    }
}
