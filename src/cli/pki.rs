//! `callring pki init`, `issue` and `revoke`. `rotate` is in `enroll`.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::RevocationReport;
use crate::admin::Client;
use crate::config::Env;
use bytes::Bytes;
use callring_runtime::pki::{self, CA_PEM, CLUSTER_KEY, REVOKED};

use super::{Outcome, Query, examples, output};

/// `callring pki`
#[derive(Debug, clap::Subcommand)]
pub(super) enum PkiCommand {
    /// Create a CA and a cluster key
    #[command(after_help = examples::PKI_INIT)]
    Init {
        /// Output directory; it is created if missing, and no file is overwritten
        #[arg(long)]
        dir: PathBuf,
        /// The cluster's name
        #[arg(long, value_name = "NAME")]
        cluster: String,
    },
    /// Issue a node's certificate, signed by the CA in the same directory
    #[command(after_help = examples::PKI_ISSUE)]
    Issue {
        /// CA directory, created by `callring pki init`
        #[arg(long)]
        dir: PathBuf,
        /// The node's name
        #[arg(long, value_name = "NAME")]
        name: String,
        /// Additional DNS name or IP address for the certificate; may be repeated
        #[arg(long, value_name = "HOST_OR_IP")]
        san: Vec<String>,
    },
    /// Revoke all certificates issued to a node so far, and notify the cluster
    #[command(after_help = examples::PKI_REVOKE)]
    Revoke {
        /// The node's name
        name: String,
        /// CA directory, created by `callring pki init`
        #[arg(long)]
        dir: PathBuf,
        #[command(flatten)]
        query: Query,
    },
    /// Replace the CA or the cluster key on all members without interrupting calls
    #[command(after_help = examples::PKI_ROTATE)]
    Rotate(super::enroll::RotateArgs),
}

pub(super) fn run(command: &PkiCommand, env: &Env) -> Outcome {
    let now = SystemTime::now();
    match command {
        PkiCommand::Init { dir, cluster } => {
            pki::init(dir, cluster, now)?;
            let dir = dir.display();
            let program = output::program_name();
            output::result(&format!(
                "{dir}: created the CA and cluster key of cluster {cluster}\n\
                 next, for each node: {program} pki issue --dir {dir} --name NAME"
            ))
        }
        PkiCommand::Rotate(args) => super::enroll::rotate(args),
        PkiCommand::Revoke { name, dir, query } => revoke(dir, name, query, env),
        PkiCommand::Issue { dir, name, san } => {
            pki::issue(dir, name, san, now)?;
            let dir = dir.display();
            output::result(&format!(
                "{dir}: issued a certificate for {name}\n\
                 copy only {CA_PEM}, {CLUSTER_KEY}, {name}.pem and {name}.key to the node"
            ))
        }
    }
}

fn revoke(dir: &Path, name: &str, query: &Query, env: &Env) -> Outcome {
    let client = query.client(env)?;
    let line = pki::revoke(dir, name, SystemTime::now())?;
    let file = dir.join(REVOKED).display().to_string();

    let path = Client::path("/v1/revoke", &[("line", Some(&line))]);
    let report: RevocationReport = client.post(&path, Bytes::from_static(b"{}")).map_err(
        |error| {
            format!(
                "the revocation is recorded in {file}, but the cluster was not notified: {error}; \
             retry with --admin, or copy that file next to a member's {CA_PEM} and restart the \
             member"
            )
        },
    )?;

    if query.json {
        return output::json(&report);
    }

    let mut lines = vec![format!("{file}: revoked all certificates of {name}")];
    if !dir.join(format!("{name}.pem.revoked")).exists() {
        lines.push(format!("{name}.pem was not found here; check the name"));
    }
    for (state, names) in [
        ("saved to disk on", report.kept),
        ("in memory only (copy that file there) on", report.not_kept),
        ("not yet delivered to", report.unreachable),
    ] {
        if !names.is_empty() {
            lines.push(format!("{state}: {}", names.join(", ")));
        }
    }

    let dir = dir.display();
    let program = output::program_name();
    lines.push(format!(
        "to issue a new certificate: {program} pki issue --dir {dir} --name {name}"
    ));
    output::result(&lines.join("\n"))
}
