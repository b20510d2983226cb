//! `callring resolve URI`: prints the RFC 3263 targets of a URI in order, with the DNS records
//! behind each. It queries DNS directly and needs no node.

use std::net::{IpAddr, SocketAddr};

use callring_proto::base::flow::Transport;
use callring_proto::sip::resolve::{ResolveError, ResolvedTarget, SupportedTransports};
use callring_proto::sip::uri::UriBuf;
use callring_runtime::dns::{self, Dns};
use serde::Serialize;

use super::table::Table;
use super::{Failure, Outcome, output};

/// `callring resolve`
#[derive(Debug, clap::Args)]
pub(super) struct ResolveArgs {
    /// SIP URI, such as sip:example.com
    #[arg(value_parser = uri)]
    uri: UriBuf,
    /// Allowed transports, in order of preference
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "udp,tcp,tls"
    )]
    #[arg(value_parser = transport)]
    transports: Vec<Transport>,
    /// Query this DNS server instead of the system's
    #[arg(long, value_name = "IP[:PORT]", value_parser = server)]
    dns: Option<SocketAddr>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// One target in the output.
#[derive(Serialize)]
struct Row {
    transport: &'static str,
    address: SocketAddr,
    host: Option<String>,
    /// The DNS records that lead to the target.
    #[serde(rename = "why")]
    records: String,
}

impl From<&ResolvedTarget> for Row {
    fn from(found: &ResolvedTarget) -> Self {
        Self {
            transport: found.target.transport.uri_name(),
            address: found.target.address,
            host: found.host.as_ref().map(ToString::to_string),
            records: found.to_string(),
        }
    }
}

pub(super) fn run(args: &ResolveArgs) -> Outcome {
    let dns = match args.dns {
        Some(server) => Dns::at(vec![server]),
        None => Dns::of_machine(),
    };
    let supported = SupportedTransports {
        transports: args.transports.clone(),
        ipv4: true,
        ipv6: true,
    };
    let uri = args
        .uri
        .view()
        .map_err(|error| Failure(error.to_string()))?;

    // The first `map_err` handles a failure to get random numbers for the SRV weights, and the
    // second a failure of the resolution.
    let targets = super::on_runtime(dns::resolve_uri(&dns, &uri, &supported))?
        .map_err(|error| Failure(format!("cannot get random numbers: {error}")))?
        .map_err(|error| Failure(explain(&error, &dns)))?;

    let rows: Vec<Row> = targets.found().iter().map(Row::from).collect();
    if args.json {
        return output::json(&rows);
    }

    let mut table =
        Table::new(["TRANSPORT", "ADDRESS", "HOST", "RECORDS"]).truncatable(&["RECORDS"]);
    for row in rows {
        let host = row.host.unwrap_or_default();
        table.row([
            row.transport.into(),
            row.address.to_string(),
            host,
            row.records,
        ]);
    }
    output::result(&table.render())
}

/// Explains why there is no target. Names the DNS servers if a query went unanswered.
fn explain(error: &ResolveError, dns: &Dns) -> String {
    let unanswered = match error {
        ResolveError::Nowhere { asked: queries, .. } => {
            queries.iter().any(|(_, answered)| !answered)
        }
        _ => false,
    };
    if !unanswered {
        return error.to_string();
    }

    let servers: Vec<String> = dns.servers().iter().map(ToString::to_string).collect();
    format!("{error}; DNS servers queried: {}", servers.join(", "))
}

fn uri(text: &str) -> Result<UriBuf, String> {
    text.parse()
        .map_err(|error| format!("{error}; expected a URI such as sip:example.com"))
}

fn transport(text: &str) -> Result<Transport, String> {
    [Transport::Udp, Transport::Tcp, Transport::Tls]
        .into_iter()
        .find(|transport| transport.uri_name() == text)
        .ok_or_else(|| "expected udp, tcp or tls".to_owned())
}

fn server(text: &str) -> Result<SocketAddr, String> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, 53));
    }
    text.parse()
        .map_err(|_| "expected an IP address with an optional port (default 53)".to_owned())
}
