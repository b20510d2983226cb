//! `callring route test`: shows how a configuration file or a running node would route a call.

use std::net::IpAddr;

use crate::admin::Client;
use crate::config::Env;
use callring_apps::routing::{DryRun, DryRunTarget, RouteLabel, TestCall};

use super::table::escape_controls;
use super::{Failure, Outcome, Query, config_file, examples, output};

/// `callring route`
#[derive(Debug, clap::Subcommand)]
pub(super) enum RouteCommand {
    /// Show the route, targets and headers that a call would get, without making it
    #[command(after_help = examples::ROUTE_TEST)]
    Test(Box<TestArgs>),
}

/// `callring route test`
#[derive(Debug, clap::Args)]
pub(super) struct TestArgs {
    /// The Request-URI, or only the dialled number
    uri: String,
    /// From: a number, a URI, or '"Name" <URI>' [default: the user]
    #[allow(rustdoc::invalid_html_tags, reason = "this is the text of --help")]
    #[arg(long, value_name = "URI")]
    from: Option<String>,
    /// To, written like --from [default: the Request-URI]
    #[arg(long, value_name = "URI")]
    to: Option<String>,
    /// The call comes from this peer
    #[arg(long, value_name = "NAME")]
    peer: Option<String>,
    /// The caller has authenticated as this user
    #[arg(long, value_name = "NAME[@DOMAIN]")]
    user: Option<String>,
    /// The call comes from this address
    #[arg(long, value_name = "IP")]
    source: Option<IpAddr>,
    /// A further header of the INVITE; may be repeated
    #[arg(long, value_name = "'NAME: VALUE'")]
    header: Vec<String>,
    /// Test this configuration file, or - for stdin, instead of a running node
    #[arg(long, value_name = "FILE", conflicts_with = "admin")]
    config: Option<String>,
    #[command(flatten)]
    query: Query,
}

pub(super) fn run(RouteCommand::Test(args): &RouteCommand, env: &Env) -> Outcome {
    let report = match &args.config {
        Some(file) => test_file(args, file, env)?,
        None => test_node(args, env)?,
    };
    match args.query.json {
        true => output::json(&report)?,
        false => output::result(&render(&report))?,
    }

    let Some(rejection) = report.rejection else {
        return Ok(());
    };
    let remedy = match rejection.status {
        403 if args.peer.is_some() && args.source.is_some() => "; check the peer's `sources`",
        401 | 403 => "; name the caller with --peer, --user or --source",
        _ => "",
    };
    let status = rejection.status;
    let reason = escape_controls(&rejection.reason);
    Err(Failure(format!("rejected with {status}: {reason}{remedy}")))
}

fn test_file(args: &TestArgs, file: &str, env: &Env) -> Result<DryRun, Failure> {
    let config = config_file(file, env)?;
    for warning in &config.warnings {
        output::note(&format!("warning: {warning}"));
    }

    let mut call = TestCall::default();
    call.uri = args.uri.clone();
    call.headers = args.header.clone();
    call.from = args.from.clone();
    call.to = args.to.clone();
    call.peer = args.peer.clone();
    call.user = args.user.clone();
    call.source = args.source;
    Ok(config.test_route(&call)?)
}

fn test_node(args: &TestArgs, env: &Env) -> Result<DryRun, Failure> {
    let source = args.source.map(|address| address.to_string());
    let headers = (!args.header.is_empty()).then(|| args.header.join("\n"));
    let parameters = [
        ("uri", Some(args.uri.as_str())),
        ("from", args.from.as_deref()),
        ("to", args.to.as_deref()),
        ("peer", args.peer.as_deref()),
        ("user", args.user.as_deref()),
        ("source", source.as_deref()),
        ("headers", headers.as_deref()),
    ];

    let path = Client::path("/v1/routes/test", &parameters);
    args.query.search(env, &path)
}

fn render(report: &DryRun) -> String {
    let mut lines = vec![("call to", report.uri.clone())];
    if let Some(peer) = &report.peer {
        lines.push(("from peer", peer.clone()));
    }

    for skipped in &report.skipped {
        let text = format!("route {}: {}", label(&skipped.route), skipped.reason);
        lines.push(("skipped", text));
    }
    let unlisted = report.skipped_count.saturating_sub(report.skipped.len());
    if unlisted > 0 {
        lines.push(("skipped", format!("{unlisted} more")));
    }

    if let Some(app) = &report.app {
        lines.push((
            "route",
            report.route.as_ref().map_or("none".to_owned(), label),
        ));
        lines.push(("app", app.clone()));
    }
    if report.webhook {
        let text = "not queried; its response can replace the targets or reject the call";
        lines.push(("webhook", text.to_owned()));
    }
    lines.extend(report.targets.iter().flat_map(target_lines));

    lines
        .iter()
        .map(|(key, value)| format!("{key:<10} {}\n", escape_controls(value)))
        .collect()
}

fn label(route: &RouteLabel) -> String {
    match &route.name {
        Some(name) => format!("{} ({name})", route.number),
        None => route.number.to_string(),
    }
}

fn target_lines(target: &DryRunTarget) -> Vec<(&'static str, String)> {
    let mut summary = target.uri.clone();
    if let Some(peer) = &target.peer {
        summary += &format!(", peer {peer}");
    }
    if let Some(weight) = target.weight {
        summary += &format!(", weight {weight}");
    }

    let mut lines = vec![
        ("target", summary),
        ("", format!("  From: {}", target.from)),
        ("", format!("  To: {}", target.to)),
    ];
    for (name, value) in &target.headers {
        lines.push(("", format!("  {name}: {value}")));
    }
    lines
}
