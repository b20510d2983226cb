//! `callring route test`: shows how a configuration file or a running node would route a call.

use std::net::IpAddr;

use callring::admin::Client;
use callring::apps::b2bua::routes::{DryRun, DryRunTarget, RouteLabel, TestCall};
use callring::config::Env;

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
    let (status, reason) = (rejection.status, escape_controls(&rejection.reason));
    Err(Failure(format!("rejected with {status}: {reason}{remedy}")))
}

fn test_file(args: &TestArgs, file: &str, env: &Env) -> Result<DryRun, Failure> {
    let config = config_file(file, env)?;
    for warning in &config.warnings {
        output::remark(&format!("warning: {warning}"));
    }
    let mut call = TestCall::default();
    (call.uri, call.headers) = (args.uri.clone(), args.header.clone());
    (call.from, call.to) = (args.from.clone(), args.to.clone());
    (call.peer, call.user, call.source) = (args.peer.clone(), args.user.clone(), args.source);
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
    lines.extend(report.peer.clone().map(|peer| ("from peer", peer)));
    for one in &report.skipped {
        lines.push((
            "skipped",
            format!("route {}: {}", label(&one.route), one.reason),
        ));
    }
    let unlisted = report.skipped_count.saturating_sub(report.skipped.len());
    lines.extend((unlisted > 0).then(|| ("skipped", format!("{unlisted} more"))));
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
    let line = |(key, value): &(&str, String)| format!("{key:<10} {}\n", escape_controls(value));
    lines.iter().map(line).collect()
}

fn label(route: &RouteLabel) -> String {
    match &route.name {
        Some(name) => format!("{} ({name})", route.number),
        None => route.number.to_string(),
    }
}

fn target_lines(target: &DryRunTarget) -> Vec<(&'static str, String)> {
    let mut first = target.uri.clone();
    first.extend(target.peer.as_ref().map(|peer| format!(", peer {peer}")));
    first.extend(target.weight.map(|weight| format!(", weight {weight}")));
    let headers = target
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value));
    let headers = [("From", &target.from), ("To", &target.to)]
        .into_iter()
        .chain(headers);
    let headers = headers.map(|(name, value)| ("", format!("  {name}: {value}")));
    [("target", first)].into_iter().chain(headers).collect()
}
