//! `callring init`, `token` and `pki rotate`. These commands only write to the CA directory; the
//! node that runs with that directory does the rest.
//!
//! That node is the issuer. It signs the certificates of nodes that join with a token, and runs the
//! stages of a key rotation.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use callring_runtime::pki::rotation::{Rotation, Stage};
use callring_runtime::pki::tokens::{self, Token};
use callring_runtime::pki::{self, DEFAULT_DIR, PkiError};

use super::table::{Table, age};
use super::{Failure, Outcome, output};

/// The default lifetime of a token.
pub(super) const TOKEN_MINUTES: u32 = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How many times a command polls the directory for a running issuer before it gives up.
const ISSUER_POLLS_MAX: u32 = 25;

impl From<PkiError> for Failure {
    fn from(error: PkiError) -> Self {
        Self(error.to_string())
    }
}

/// `callring init`
#[derive(Debug, clap::Args)]
pub(super) struct InitArgs {
    /// The cluster's name
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// The first node's name
    #[arg(long, value_name = "NAME", default_value = "sip-1")]
    name: String,
    /// Output directory; it is created if missing, and no file is overwritten
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

/// `callring token`
#[derive(Debug, clap::Args)]
pub(super) struct TokenArgs {
    /// Action to perform instead of creating a token
    action: Option<Action>,
    /// ID of the token to revoke, or the token itself
    #[arg(required_if_eq("action", "revoke"))]
    id: Option<String>,
    /// CA directory, created by `callring init`
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    #[command(flatten)]
    terms: TokenTerms,
}

/// The flags that describe a new token.
#[derive(Debug, clap::Args)]
pub(super) struct TokenTerms {
    /// Number of nodes that may join with the token; 0 means unlimited
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(super) uses: u32,
    /// Lifetime of the token
    #[arg(long, value_name = "N", default_value_t = TOKEN_MINUTES)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) minutes: u32,
    /// Address at which new nodes reach this node [default: its cluster address]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    pub(super) at: Option<String>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Action {
    /// List unexpired tokens and the nodes that joined with them
    List,
    /// Revoke a token, so that no further node can join with it
    Revoke,
}

/// `callring pki rotate`
#[derive(Debug, clap::Args)]
pub(super) struct RotateArgs {
    /// Keys to rotate; omit them to follow the rotation in progress
    keys: Vec<Key>,
    /// CA directory, created by `callring init`
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Key {
    /// The CA, and with it every member's certificate
    Ca,
    /// The key that protects SIP tags and Via branches
    Locator,
    /// All of cluster.key that can change: the locator key and the secret for tags of rejections
    Cluster,
}

fn parse_address(text: &str) -> Result<String, &'static str> {
    let port = text.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    let is_valid = matches!(port, Some(Ok(1..))) && !text.contains([' ', '/', '@']);
    if !is_valid {
        return Err("HOST:PORT is expected");
    }
    Ok(text.to_owned())
}

pub(super) fn init(InitArgs { cluster, name, dir }: &InitArgs) -> Outcome {
    create_issuer(dir, cluster, name, &[])?;

    let dir = dir.display();
    let program = output::program_name();
    output::result(&format!(
        "{dir}: created the CA and keys of cluster {cluster}, and a certificate for {name}\n\
         start the node:   {program} node --name {name} --pki {dir} --sip udp://IP:5060\n\
         add another node: {program} token --dir {dir}"
    ))
}

/// Creates the CA, the cluster's keys and the certificate of the node `name` in `dir`.
pub(super) fn create_issuer(dir: &Path, cluster: &str, name: &str, sans: &[String]) -> Outcome {
    let now = SystemTime::now();
    pki::check_name(dir, name)?;
    pki::init(dir, cluster, now)?;
    pki::issue(dir, name, sans, now)?;
    // This makes the node that runs with `dir` the issuer.
    tokens::open(dir)?;
    Ok(())
}

/// Waits for a node to run with `dir` as the issuer, and returns its name and address.
fn await_issuer(dir: &Path) -> Result<(String, String), Failure> {
    for _ in 0..ISSUER_POLLS_MAX {
        // The running node announces itself once the directory accepts tokens.
        if let Some(issuer) = tokens::open(dir)? {
            return Ok(issuer);
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    let dir = dir.display();
    Err(Failure(format!(
        "no node is running with {dir}; first start one here: `callring node --pki {dir} ...`"
    )))
}

impl TokenTerms {
    pub(super) fn lifetime(&self) -> Duration {
        Duration::from_mins(self.minutes.into())
    }

    /// Creates a token for the issuer that runs with `dir`.
    pub(super) fn issue(&self, dir: &Path) -> Result<Token, Failure> {
        let (name, address) = await_issuer(dir)?;
        let issuer = (name, self.at.clone().unwrap_or(address));
        let uses = Some(self.uses).filter(|uses| *uses > 0);
        Ok(Token::make(
            dir,
            issuer,
            (uses, self.lifetime()),
            SystemTime::now(),
        )?)
    }
}

pub(super) fn token(args: &TokenArgs) -> Outcome {
    let dir = &args.dir;
    let now = SystemTime::now();
    if let Some(Action::Revoke) = args.action
        && let Some(id) = &args.id
    {
        return revoke(dir, id);
    }
    if args.action.is_some() {
        return list(dir, now);
    }

    let token = args.terms.issue(dir)?;
    let program = output::program_name();
    output::note(&format!(
        "token {} is valid for {}; keep it secret. On the new machine, run:\n  \
         CALLRING_TOKEN=TOKEN {program} node --name NAME --sip udp://IP:5060",
        token.id(),
        age(args.terms.lifetime().as_secs())
    ));
    output::result(&token.to_string())
}

/// Revokes a token, which is given as its ID or as the token itself.
fn revoke(dir: &Path, given: &str) -> Outcome {
    let id = match given.parse::<Token>() {
        Ok(token) => token.id(),
        Err(_) => given.to_owned(),
    };

    tokens::revoke(dir, &id)?;
    output::result(&format!("token {id} is revoked"))
}

fn list(dir: &Path, now: SystemTime) -> Outcome {
    tokens::open(dir)?;
    let mut table = Table::new(["ID", "EXPIRES", "USES-LEFT", "JOINED"]);
    let now_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();

    for token in tokens::list(dir, now) {
        let uses_left = |uses: u32| {
            (uses as usize)
                .saturating_sub(token.joined.len())
                .to_string()
        };
        table.row([
            token.id.clone(),
            format!("in {}", age(token.expires.saturating_sub(now_s))),
            token.uses.map_or_else(|| "any".to_owned(), uses_left),
            token.joined.join(","),
        ]);
    }
    output::result(&table.render())
}

pub(super) fn rotate(RotateArgs { keys, dir }: &RotateArgs) -> Outcome {
    let is_in_progress = Rotation::read(dir).is_some();
    let requests_new = !keys.is_empty();
    if requests_new && is_in_progress {
        let text = "a rotation is in progress; `callring pki rotate` without keys shows it";
        return Err(Failure(text.into()));
    }
    if !requests_new && !is_in_progress {
        let text = "no rotation is in progress; name the keys to rotate: ca, locator, cluster";
        return Err(Failure(text.into()));
    }

    if requests_new {
        await_issuer(dir)?;
        let rotates_ca = keys.contains(&Key::Ca);
        let rotates_cluster = keys.contains(&Key::Cluster);
        // The locator key, which protects SIP tags and Via branches, is part of the cluster key.
        let rotates_locator = keys.contains(&Key::Locator) || rotates_cluster;
        Rotation::request(dir, [rotates_ca, rotates_locator, rotates_cluster])?;
    }

    output::note("the node with the CA runs the rotation; it continues if you stop this command");
    let mut last_line = String::new();
    while let Some(Rotation { stage, waits, .. }) = Rotation::read(dir) {
        let progress = match stage {
            Stage::Asked => "0/3 requested",
            Stage::Known => "1/3 distributing the new keys",
            Stage::Used => "2/3 switching to the new keys",
            Stage::Alone => "3/3 removing the old keys",
        };

        let line = format!("{progress}: waiting for {waits}");
        if line != last_line {
            output::note(&line);
            last_line = line;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    output::result("rotation complete: all members have the new keys and have removed the old ones")
}
