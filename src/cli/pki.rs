//! `callring pki init`, `issue` and `revoke`; `rotate` is in `joining`.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use callring::Revoked;
use callring::admin::Client;
use callring::config::Env;
use callring::pki::{self, CA_PEM, CLUSTER_KEY, REVOKED};

use super::{Outcome, Query, examples, output};

/// `callring pki`
#[derive(Debug, clap::Subcommand)]
pub(super) enum PkiCommand {
    /// Make a CA and the cluster's secrets
    #[command(after_help = examples::PKI_INIT)]
    Init {
        /// Where: made if missing, never overwritten
        #[arg(long)]
        dir: PathBuf,
        /// The cluster's name
        #[arg(long, value_name = "NAME")]
        cluster: String,
    },
    /// Issue a node's certificate, signed by the CA in the same directory
    #[command(after_help = examples::PKI_ISSUE)]
    Issue {
        /// Where `pki init` put the CA
        #[arg(long)]
        dir: PathBuf,
        /// The node's name
        #[arg(long, value_name = "N")]
        name: String,
        /// A further name or address of the node
        #[arg(long, value_name = "HOST_OR_IP")]
        san: Vec<String>,
    },
    /// Shut out every certificate that a node has been issued so far, and tell the cluster
    #[command(after_help = examples::PKI_REVOKE)]
    Revoke {
        /// The node's name
        name: String,
        /// Where `pki init` put the CA
        #[arg(long)]
        dir: PathBuf,
        #[command(flatten)]
        query: Query,
    },
    /// Replace the CA or the cluster's keys at all members, while calls go on
    #[command(after_help = examples::PKI_ROTATE)]
    Rotate(super::joining::RotateArgs),
}

pub(super) fn run(command: &PkiCommand, env: &Env) -> Outcome {
    let now = SystemTime::now();
    match command {
        PkiCommand::Init { dir, cluster } => {
            pki::init(dir, cluster, now)?;
            let dir = dir.display();
            output::result(&format!(
                "{dir}: CA and key of cluster {cluster}\n\
                 next, for each node: callring pki issue --dir {dir} --name NAME"
            ))
        }
        PkiCommand::Rotate(args) => super::joining::rotate(args),
        PkiCommand::Revoke { name, dir, query } => revoke(dir, name, query, env),
        PkiCommand::Issue { dir, name, san } => {
            pki::issue(dir, name, san, now)?;
            let dir = dir.display();
            output::result(&format!(
                "{dir}: certificate of {name}\n\
                 the node needs {CA_PEM}, {CLUSTER_KEY}, {name}.pem and {name}.key, and nothing \
                 else"
            ))
        }
    }
}

fn revoke(dir: &Path, name: &str, query: &Query, env: &Env) -> Outcome {
    let client = query.client(env)?;
    let line = pki::revoke(dir, name, SystemTime::now())?;
    let file = dir.join(REVOKED).display().to_string();
    let path = Client::path("/v1/revoke", &[("line", Some(&line))]);
    let told: Revoked = client.post(&path, Bytes::from_static(b"{}")).map_err(|error| {
        format!(
            "{file} has it, but the cluster was not told: {error}; try again with --admin, or copy \
             that file beside a member's {CA_PEM} and restart the member"
        )
    })?;
    if query.json {
        return output::json(&told);
    }
    let mut lines = vec![format!("{file}: all certificates of {name} so far")];
    if !dir.join(format!("{name}.pem.revoked")).exists() {
        lines.push(format!("there was no {name}.pem here: is the name right?"));
    }
    for (what, names) in [
        ("known for good at", told.kept),
        (
            "known, but not on disk (copy that file there), at",
            told.not_kept,
        ),
        ("not yet known at", told.unreachable),
    ] {
        if !names.is_empty() {
            lines.push(format!("{what}: {}", names.join(", ")));
        }
    }
    let dir = dir.display();
    lines.push(format!(
        "for a new one: callring pki issue --dir {dir} --name {name}"
    ));
    output::result(&lines.join("\n"))
}
