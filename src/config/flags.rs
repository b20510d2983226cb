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

impl Flags {
    /// Returns the values of the flag that a key declares, which are none if it is absent.
    pub(super) fn values(&self, name: &str) -> Vec<String> {
        let value = match name {
            "--seed" => return self.seed.clone(),
            "--name" => self.name.clone(),
            "--cluster-listen" => self.cluster_listen.clone(),
            "--cluster-advertise" => self.cluster_advertise.clone(),
            "--pki" => self.pki.clone(),
            "--admin-listen" => self.admin_listen.clone(),
            "--role" => self.role.clone(),
            "--zone" => self.zone.clone(),
            "--app" => self.app.clone(),
            "--membership" => self.membership.clone(),
            "--shards" => self.shards.map(|shards| shards.to_string()),
            "--open" => self.open.then(|| "true".to_owned()),
            _ => unreachable!("a key declares the unknown flag {name}"),
        };
        Vec::from_iter(value)
    }
}
