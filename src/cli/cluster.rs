//! `callring cluster create`, `join` and `token`: set up a host on which the package is installed.
//!
//! `create` and `join` provide the configuration and the keys, and then check the host and start
//! its services. Each step either completes or leaves nothing that the next run would mistake for
//! its result, so a command that has failed can be run again. The node's certificate is written
//! last, and marks the host as a member.

mod files;
mod service_user;
mod services;

use std::io::{self, ErrorKind, IsTerminal as _};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use callring_runtime::pki::tokens::Token;
use callring_runtime::pki::{self, CA_KEY, CA_PEM};
use callring_runtime::util::text_file::{self, CONFIG_MAX, PEM_MAX, SECRET_MAX};

use self::files::{Existing, NewFile};
use self::service_user::ServiceUser;
use super::enroll::{TOKEN_MINUTES, TokenTerms, create_issuer};
use super::table::age;
use super::{Failure, Outcome, examples, on_runtime, output, prompt};
use crate::config::{Config, Env, Flags, ListedConfig, host_name, serves_all_nodes};
use crate::service;

/// The configuration file that the units name.
const CONFIG_FILE: &str = "/etc/callring/callring.toml";
/// The directory of the keys. The node renews them, and its unit cannot write to /etc.
const PKI_DIR: &str = "/var/lib/callring/pki";

/// `callring cluster`
#[derive(Debug, clap::Subcommand)]
pub(super) enum ClusterCommand {
    /// Create a cluster on this host, start its first node, and print a token for the others
    #[command(after_help = examples::CLUSTER_CREATE)]
    Create(CreateArgs),
    /// Fetch the keys and the configuration with a token, and start the node
    #[command(after_help = examples::CLUSTER_JOIN)]
    Join(HostArgs),
    /// Print another token for `callring cluster join`
    #[command(after_help = examples::CLUSTER_TOKEN)]
    Token(TokenTerms),
}

/// `callring cluster create`
#[derive(Debug, clap::Args)]
pub(super) struct CreateArgs {
    /// IP addresses of all hosts, for a new configuration; omit them to use the existing one
    #[arg(value_name = "IP")]
    hosts: Vec<IpAddr>,
    /// Virtual IP for the new configuration
    #[arg(long, value_name = "IP", requires = "hosts")]
    virtual_ip: Option<IpAddr>,
    /// The cluster's name [default: a random one]
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    #[command(flatten)]
    host: HostArgs,
}

/// The flags of both `create` and `join`.
#[derive(Debug, clap::Args)]
pub(super) struct HostArgs {
    /// This node's name [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Replace files in /etc/callring that have other content; keys are never replaced
    #[arg(long)]
    overwrite: bool,
}

impl HostArgs {
    const fn existing(&self) -> Existing {
        match self.overwrite {
            true => Existing::Replace,
            false => Existing::Keep,
        }
    }

    /// Returns the node's name, and checks that the host can take it.
    fn node(&self) -> Result<OwnNode, Failure> {
        let dir = Path::new(PKI_DIR);
        if let Some(name) = pki::own_names(dir).pop() {
            return match &self.name {
                Some(wanted) if *wanted != name => Err(Failure(format!(
                    "this host is already the node {name}; omit --name, or stop the node and \
                     remove {PKI_DIR} to start again"
                ))),
                _ => Ok(OwnNode {
                    name,
                    has_keys: true,
                }),
            };
        }

        if services::is_node_active()? {
            return Err(Failure(format!(
                "callring is running without keys in {PKI_DIR}, and its calls would not move into \
                 the cluster; end them, and run `systemctl stop callring`"
            )));
        }

        let name = self.name.clone().unwrap_or_else(host_name);
        pki::check_name(dir, &name)
            .map_err(|error| format!("{}; choose one with --name", error.text))?;
        Ok(OwnNode {
            name,
            has_keys: false,
        })
    }
}

/// The node of this host.
struct OwnNode {
    name: String,
    /// Whether an earlier run has provided its certificate and keys.
    has_keys: bool,
}

pub(super) fn run(command: &ClusterCommand, env: &Env) -> Outcome {
    let user = ServiceUser::find()?;
    match command {
        ClusterCommand::Create(args) => create(args, user),
        ClusterCommand::Join(args) => join(args, user, env),
        ClusterCommand::Token(terms) => {
            if !is_issuer() {
                let text = "run this on the host on which `callring cluster create` was run";
                return Err(Failure(format!("{PKI_DIR} has no {CA_KEY}; {text}")));
            }
            print_token(terms, &load_config(None)?, user)
        }
    }
}

fn is_issuer() -> bool {
    Path::new(PKI_DIR).join(CA_KEY).exists()
}

fn create(args: &CreateArgs, user: ServiceUser) -> Outcome {
    let node = args.host.node()?;
    if node.has_keys && !is_issuer() {
        return Err(Failure(format!(
            "this host has joined a cluster as {}; `callring cluster join` starts it",
            node.name
        )));
    }

    if !args.hosts.is_empty() {
        let text = initial_config(&args.hosts, args.virtual_ip);
        // An invalid address must not reach the file, which the next run would have to overwrite.
        parse_config(&text, Some(&node.name))?;
        let file = NewFile {
            path: CONFIG_FILE.into(),
            content: text.into_bytes(),
        };
        files::install(&[file], args.host.existing(), user)?;
    }

    let listed = load_config(Some(&node.name))?;
    let config = &listed.config;
    let cluster = config.cluster.as_ref().expect("loading has checked it");
    files::grant_access(&listed, user)?;
    if !node.has_keys {
        let address = cluster.listen.ip();
        user.run(|| create_keys(args.cluster.as_deref(), &node.name, address))??;
        output::note(&format!(
            "created the cluster's keys in {PKI_DIR}; back that directory up"
        ));
    }
    services::check_and_start(config)?;

    let is_other = |seed: &&String| **seed != cluster.listen.to_string();
    let others = cluster.seeds.iter().filter(is_other).count();
    let terms = TokenTerms {
        uses: u32::try_from(others).unwrap_or(u32::MAX).max(1),
        minutes: TOKEN_MINUTES,
        at: None,
    };
    print_token(&terms, &listed, user)
}

/// Returns a configuration in which each node serves SIP on its own address and on the virtual IP.
fn initial_config(hosts: &[IpAddr], virtual_ip: Option<IpAddr>) -> String {
    let seed = |host: &IpAddr| format!("\"{}\"", SocketAddr::new(*host, 7060));
    let seeds = Vec::from_iter(hosts.iter().map(seed)).join(", ");
    let virtual_ip = virtual_ip.map_or_else(String::new, |address| {
        format!("\n[virtual_ip]\naddress = \"{address}\"\n")
    });

    format!(
        "## This file is the same on every node. `callring config example` prints every setting.\n\n\
         [cluster]\nseeds = [{seeds}]\npki = \"{PKI_DIR}\"\n\n\
         [[sip.listener]]\nlisten = \"udp://self:5060\"\n{virtual_ip}"
    )
}

/// Creates the issuer's directory under another name, and renames it when it is complete.
fn create_keys(cluster: Option<&str>, name: &str, address: IpAddr) -> Outcome {
    let cluster = match cluster {
        Some(cluster) => cluster.to_owned(),
        // Clusters that share a media engine or a Redis server need different names.
        None => {
            let random = getrandom::u32().map_err(|error| format!("no random number: {error}"))?;
            format!("cluster-{random:08x}")
        }
    };

    let staging = Path::new(PKI_DIR).with_added_extension("callring-new");
    // A run that was interrupted may have left it behind. Its keys were never used.
    let _ = std::fs::remove_dir_all(&staging);
    create_issuer(&staging, &cluster, name, &[address.to_string()])?;

    std::fs::rename(&staging, PKI_DIR).map_err(|error| {
        let _ = std::fs::remove_dir_all(&staging);
        Failure(match error.kind() {
            ErrorKind::DirectoryNotEmpty => {
                format!("{PKI_DIR} is not empty, and keys are never replaced; move it away")
            }
            _ => format!("cannot create {PKI_DIR}: {error}"),
        })
    })
}

fn print_token(terms: &TokenTerms, listed: &ListedConfig, user: ServiceUser) -> Outcome {
    let paths = files::to_share(listed);
    let count = paths.len();
    let token = user.run(|| {
        let dir = Path::new(PKI_DIR);
        let token = terms.issue(dir)?;
        token.grant_files(dir, paths)?;
        Ok::<_, Failure>(token)
    })??;

    let hosts = match terms.uses {
        0 => "any number of hosts".to_owned(),
        1 => "one host".to_owned(),
        uses => format!("{uses} hosts"),
    };
    output::note(&format!(
        "Run `callring cluster join` on {hosts}, and enter this token. It is valid for {}.\n\
         Keep it secret: it gives access to the cluster's keys and to {count} of the files in {}.",
        age(terms.lifetime().as_secs()),
        files::DIRECTORY
    ));
    output::result(&token.to_string())
}

fn join(args: &HostArgs, user: ServiceUser, env: &Env) -> Outcome {
    if is_issuer() {
        let text = "this host has created a cluster; run `callring cluster join` on the others";
        return Err(Failure(text.into()));
    }

    let node = args.node()?;
    let must_fetch = !node.has_keys || args.overwrite;
    let token = match must_fetch || !io::stdin().is_terminal() {
        true => read_token(env)?,
        false => None,
    };
    if let Some(token) = token.as_ref().filter(|_| node.has_keys) {
        let ca = user.run(|| text_file::read_bytes(&Path::new(PKI_DIR).join(CA_PEM), PEM_MAX))?;
        if !token.is_from(&ca.map_err(String::from)?) {
            return Err(Failure(format!(
                "this host is the node {} of another cluster than the token's; to move it, stop \
                 it and remove {PKI_DIR}",
                node.name
            )));
        }
    }

    if must_fetch {
        let missing = "a token is needed; `callring cluster token` on the first host prints one";
        let token = token.ok_or_else(|| missing.to_owned())?;
        fetch(&token, &node, args.existing(), user)?;
    } else {
        output::note("this host has joined already and keeps its files; --overwrite fetches them");
    }

    let listed = load_config(Some(&node.name))?;
    services::check_and_start(&listed.config)?;
    output::result(&format!(
        "{} is running; `callring status` shows the cluster",
        node.name
    ))
}

/// Reads the token from the environment or from stdin, so that it is in no process's arguments.
fn read_token(env: &Env) -> Result<Option<Token>, Failure> {
    let text = match env.get("CALLRING_TOKEN") {
        Some(text) => text.to_owned(),
        None if io::stdin().is_terminal() => {
            let lines = prompt::hidden(["Token (is not shown): "]);
            let [line] = lines.map_err(|error| format!("no token was read: {error}"))?;
            line
        }
        None => text_file::read_from("stdin", io::stdin(), SECRET_MAX).map_err(String::from)?,
    };

    let token = Some(text.trim()).filter(|text| !text.is_empty());
    let token = token.map(str::parse).transpose();
    token.map_err(|reason| Failure(format!("the token is invalid: {reason}")))
}

/// Obtains the files and the keys from the issuer.
fn fetch(token: &Token, node: &OwnNode, existing: Existing, user: ServiceUser) -> Outcome {
    let dir = Path::new(PKI_DIR);
    output::note(&format!("contacting {} as {}", token.address, node.name));
    let admission = user.run(|| on_runtime(pki::enroll::fetch_with_files(token, dir, &node.name)));
    let admission = admission???;

    let mut received = Vec::new();
    for file in admission.files {
        let content = file.content()?;
        received.push(NewFile {
            path: file.path,
            content,
        });
    }

    let config_file = Path::new(CONFIG_FILE);
    let mut configs = received.iter().filter(|file| file.path == config_file);
    let (Some(config), None) = (configs.next(), configs.next()) else {
        let text = "this token grants no configuration; create one with `callring cluster token`";
        return Err(Failure(text.into()));
    };
    let text = text_file::read_from(CONFIG_FILE, &config.content[..], CONFIG_MAX);
    let listed = parse_config(&text.map_err(String::from)?, Some(&node.name))
        .map_err(|Failure(reason)| format!("on the first host, {reason}"))?;
    files::install(&received, existing, user)?;

    // A member gets new keys from the issuer's rotation, which must not be bypassed.
    if !node.has_keys {
        user.run(|| admission.bundle.write_files(dir, &node.name))??;
        output::note(&format!(
            "received the node's certificate and keys in {PKI_DIR}"
        ));
    }

    // The issuer's node is unprivileged, and must not gain root's rights here through the file.
    let virtual_ip = listed.config.virtual_ip;
    if let Some(command) = virtual_ip.and_then(|virtual_ip| virtual_ip.on_acquire) {
        return Err(Failure(format!(
            "the configuration runs {command:?} as root (`on_acquire`); check that command, \
             install what it needs on this host, and run `callring cluster join` without flags"
        )));
    }
    Ok(())
}

/// Loads the configuration file. `name` is that of a node that may have no certificate yet.
fn load_config(name: Option<&str>) -> Result<ListedConfig, Failure> {
    parse_config(&service::read(CONFIG_FILE)?, name)
}

/// Loads a configuration as the units do, and checks that it can serve every node of a cluster.
fn parse_config(text: &str, name: Option<&str>) -> Result<ListedConfig, Failure> {
    let flags = Flags {
        name: name.map(str::to_owned),
        ..Flags::default()
    };
    let listed = Config::load_listed(Some((CONFIG_FILE, text)), &Env::default(), &flags, None)
        .map_err(|problems| problems.to_string())?;
    let invalid = |text: &str| Err(Failure(format!("{CONFIG_FILE}: {text}")));

    let Some(cluster) = &listed.config.cluster else {
        return invalid(
            "describes no cluster; give the hosts' addresses, as in `callring cluster create \
             10.0.0.1 10.0.0.2 10.0.0.3`, or set `seeds` and `pki` in [cluster]",
        );
    };
    if cluster.pki != Path::new(PKI_DIR) {
        return invalid(&format!("set pki = \"{PKI_DIR}\" in [cluster]"));
    }
    if let Some(reason) = &listed.config.missing_address {
        return invalid(reason);
    }
    if !serves_all_nodes(text) {
        return invalid(
            "must be the same on every node; remove [node] `name`, and `listen` and `advertise` in \
             [cluster], list the hosts' IP addresses in `seeds`, and write `self` for the node's \
             own address, as in \"udp://self:5060\"",
        );
    }
    Ok(listed)
}
