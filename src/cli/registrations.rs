//! `callring registrations` and `unregister`: list and remove the registrar's bindings.

use crate::admin::Client;
use crate::admin::api::{Registration, RegistrationsResponse, Subscription, SubscriptionsResponse};
use crate::config::Env;
use serde_json::Value;

use super::table::{Table, age};
use super::watch::{LimitArgs, Page, WatchArgs};
use super::{Failure, Outcome, Query, output};

/// `callring registrations`
#[derive(Debug, clap::Args)]
pub(super) struct RegistrationsArgs {
    /// Only this user: sip:alice@example.com, or alice
    aor: Option<String>,
    #[command(flatten)]
    limited: LimitArgs,
    /// Only contacts that registered with this member
    #[arg(long, value_name = "NAME")]
    member: Option<String>,
    /// List the subscriptions that endpoints have at a PBX instead
    #[arg(long, conflicts_with = "member")]
    subscriptions: bool,
    #[command(flatten)]
    watched: WatchArgs,
}

/// `callring unregister`
#[derive(Debug, clap::Args)]
pub(super) struct UnregisterArgs {
    /// Address of record, such as alice@example.com
    aor: String,
    /// Remove only this contact, as shown by `callring registrations`
    #[arg(long, value_name = "URI")]
    contact: Option<String>,
    #[command(flatten)]
    query: Query,
}

/// Strips a `sip:` or `sips:` scheme from an address-of-record.
fn strip_scheme(aor: &str) -> &str {
    aor.strip_prefix("sip:")
        .or(aor.strip_prefix("sips:"))
        .unwrap_or(aor)
}

pub(super) fn run(args: &RegistrationsArgs, env: &Env) -> Outcome {
    args.watched.print(env, |query| {
        let limit = args.limited.limit.to_string();
        let parameters = [
            ("limit", Some(limit.as_str())),
            ("user", args.aor.as_deref().map(strip_scheme)),
            ("member", args.member.as_deref()),
        ];

        if args.subscriptions {
            let path = Client::path("/v1/subscriptions", &parameters);
            let response: SubscriptionsResponse = query.search(env, &path)?;
            let rows = &response.subscriptions[..];
            let page = Page::of(query, rows, render_subscriptions, &response.unreachable)?;
            return Ok(page.note_truncation(&limit, response.more));
        }

        let path = Client::path("/v1/registrations", &parameters);
        let response: RegistrationsResponse = query.search(env, &path)?;
        let page = Page::of(
            query,
            &response.registrations[..],
            render,
            &response.unreachable,
        )?;
        Ok(page.note_truncation(&limit, response.more))
    })
}

pub(super) fn unregister(args: &UnregisterArgs, env: &Env) -> Outcome {
    let user = strip_scheme(&args.aor);
    if !user.contains('@') {
        return Err(Failure(format!(
            "{user} has no domain; expected user@domain, such as {user}@example.com"
        )));
    }

    let parameters = [("user", Some(user)), ("contact", args.contact.as_deref())];
    let path = Client::path("/v1/unregister", &parameters);
    let response: Value = args.query.client(env)?.post(&path, "{}".into())?;
    if args.query.json {
        return output::json(&response);
    }

    let contacts = args.contact.as_deref().unwrap_or("all contacts");
    output::result(&format!(
        "{user}: {contacts} unregistered; endpoints can register again"
    ))
}

fn render(users: &[Registration]) -> String {
    let headings = "USER CONTACT Q EXPIRES MEMBER PROTO AGENT".split(' ');
    // Never truncate the contact, because `unregister` needs the whole URI.
    let mut table = Table::new(headings)
        .right_aligned(&["Q", "EXPIRES"])
        .truncatable(&["AGENT"]);
    for user in users {
        for contact in &user.contacts {
            let lost = if contact.reachable { "" } else { " lost" };
            table.row([
                strip_scheme(&user.aor).to_owned(),
                contact.uri.clone(),
                contact.q.to_string(),
                age(contact.expires_s.into()),
                contact.member.clone(),
                format!("{}{lost}", contact.transport),
                contact.user_agent.clone(),
            ]);
        }
    }
    table.render()
}

fn render_subscriptions(subscriptions: &[Subscription]) -> String {
    let mut table =
        Table::new("USER WATCHES EVENT SERVER EXPIRES".split(' ')).right_aligned(&["EXPIRES"]);
    for subscription in subscriptions {
        table.row([
            strip_scheme(&subscription.aor).to_owned(),
            strip_scheme(&subscription.resource).to_owned(),
            subscription.event.clone(),
            subscription.server.clone(),
            age(subscription.expires_s.into()),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use crate::admin::api::Contact;

    use super::*;

    #[test]
    fn each_contact_has_a_row() {
        let desk = Contact {
            uri: "sip:alice@192.0.2.9".to_owned(),
            instance: None,
            reg_id: None,
            q: 1.0,
            expires_s: 75,
            member: "n1".to_owned(),
            transport: "udp".to_owned(),
            remote: "192.0.2.9:5060".to_owned(),
            reachable: true,
            path: Vec::new(),
            user_agent: "desk".to_owned(),
        };
        let mobile = Contact {
            uri: "sip:alice@10.0.0.7;transport=tls".to_owned(),
            q: 0.5,
            transport: "tls".to_owned(),
            remote: "198.51.100.7:40000".to_owned(),
            reachable: false,
            user_agent: String::new(),
            ..desk.clone()
        };
        let alice = Registration {
            aor: "sip:alice@example.com".to_owned(),
            owner: "n2".to_owned(),
            replicas: Vec::new(),
            epoch: 1,
            version: 1,
            contacts: vec![desk, mobile],
        };
        assert_eq!(
            render(&[alice]),
            "USER               CONTACT                             Q  EXPIRES  MEMBER  PROTO     \
             AGENT\n\
             alice@example.com  sip:alice@192.0.2.9                 1    1m15s  n1      udp       \
             desk\n\
             alice@example.com  sip:alice@10.0.0.7;transport=tls  0.5    1m15s  n1      tls lost  \
             -\n"
        );
    }
}
