//! The settings that a command line can give.

/// The settings given as flags, which override the environment and the file. They are validated
/// together with the other settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    /// `--name`
    pub name: Option<String>,
    /// `--sip`, which replaces all other listeners
    pub sip: Vec<String>,
    /// `--cluster-listen`
    pub cluster_listen: Option<String>,
    /// `--cluster-advertise`
    pub cluster_advertise: Option<String>,
    /// `--seed`, which replaces all other seeds
    pub seed: Vec<String>,
    /// The address in `--token`, which is added to the seeds. It belongs to the issuer.
    pub issuer: Option<String>,
    /// `--pki`
    pub pki: Option<String>,
    /// `--admin-listen`
    pub admin_listen: Option<String>,
    /// `--role`
    pub role: Option<String>,
    /// `--zone`
    pub zone: Option<String>,
    /// `--app`
    pub app: Option<String>,
    /// `--shards`
    pub shards: Option<u16>,
    /// `--membership`
    pub membership: Option<String>,
    /// `--open`
    pub open: bool,
}
