//! `callring flows`: lists the inbound and outbound SIP connections (TCP, TLS and WebSocket) of the
//! whole cluster.

use crate::admin::Client;
use crate::admin::api::{Flow, FlowsResponse};
use crate::config::Env;

use super::Outcome;
use super::table::{Table, age};
use super::watch::{LimitArgs, Page, WatchArgs};

/// `callring flows`
#[derive(Debug, clap::Args)]
pub(super) struct FlowsArgs {
    /// Only connections with this text in either address or in a verified certificate name
    #[arg(long, value_name = "TEXT")]
    of: Option<String>,
    #[command(flatten)]
    limited: LimitArgs,
    #[command(flatten)]
    watched: WatchArgs,
}

pub(super) fn run(args: &FlowsArgs, env: &Env) -> Outcome {
    args.watched.print(env, |query| {
        let limit = args.limited.limit.to_string();
        let parameters = [("limit", Some(limit.as_str())), ("of", args.of.as_deref())];
        let response: FlowsResponse = query.get(env, &Client::path("/v1/flows", &parameters))?;
        let page = Page::of(query, &response.flows[..], render, &response.unreachable)?;
        Ok(page.note_truncation(&limit, response.more))
    })
}

fn render(flows: &[Flow]) -> String {
    let headings = "MEMBER PROTO REMOTE LOCAL AGE KIND TLS-NAMES".split(' ');
    let mut table = Table::new(headings)
        .right_aligned(&["AGE"])
        .truncatable(&["TLS-NAMES"]);
    for flow in flows {
        // `ours` means that callring has opened the connection. An inbound connection is "known"
        // once a registration or a call has been accepted on it.
        let kind = if flow.ours {
            "outbound"
        } else if flow.known {
            "known"
        } else {
            "unknown"
        };
        table.row([
            flow.member.clone(),
            flow.transport.clone(),
            flow.remote.clone(),
            flow.local.clone(),
            age(flow.age_s),
            kind.to_owned(),
            flow.names.join(","),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_addresses_and_kind() {
        let phone = Flow {
            member: "n1".to_owned(),
            transport: "wss".to_owned(),
            remote: "192.0.2.9:40000".to_owned(),
            local: "sip.example.com:443".to_owned(),
            names: Vec::new(),
            known: false,
            ours: false,
            age_s: 75,
        };
        let peer = Flow {
            transport: "tls".to_owned(),
            remote: "192.0.2.1:5061".to_owned(),
            names: vec!["trunk.example".to_owned()],
            known: true,
            ours: true,
            ..phone.clone()
        };
        assert_eq!(
            render(&[phone, peer]),
            "MEMBER  PROTO  REMOTE           LOCAL                  AGE  KIND      TLS-NAMES\n\
             n1      wss    192.0.2.9:40000  sip.example.com:443  1m15s  unknown   -\n\
             n1      tls    192.0.2.1:5061   sip.example.com:443  1m15s  outbound  trunk.example\n"
        );
    }
}
