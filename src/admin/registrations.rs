//! Registered users and their phones, over the whole cluster.

use callring_proto::app::SignalError;
use callring_proto::cluster::view::View;
use callring_proto::io::{UserFilter, UserSummary};

use super::api::{Contact, Registration, RegistrationsAnswer};
use super::desk::Desk;
use super::gather::{Question, Reply};
use super::lines::newest;

/// Most users of one list.
pub(super) const USERS_MAX: usize = 10_000;

fn line(view: &View, user: UserSummary) -> Registration {
    let contacts = user.phones.into_iter().map(|phone| Contact {
        uri: phone.uri,
        instance: phone.instance,
        reg_id: phone.reg_id,
        q: f64::from(phone.weight) / 1_000.0,
        expires_s: phone.expires_s,
        member: view.name(phone.member).to_string(),
        transport: phone.transport,
        remote: phone.remote.to_string(),
        reachable: phone.is_there,
        path: phone.routes,
        user_agent: phone.agent,
    });
    let replicas = user.replicas.iter();
    Registration {
        aor: format!("sip:{}", user.user),
        owner: view.name(user.owner.node).to_string(),
        replicas: replicas
            .map(|member| view.name(member.node).to_string())
            .collect(),
        epoch: user.epoch,
        version: user.version,
        contacts: contacts.collect(),
    }
}

impl Desk {
    /// Who is registered, over all members.
    pub(super) async fn registrations(&self, filter: UserFilter) -> RegistrationsAnswer {
        let (limit, view) = (filter.limit, self.gather.door.view());
        let replies = self.gather.ask_all(&view, Question::Users(filter)).await;
        let found = replies
            .by_node
            .into_values()
            .filter_map(|reply| match reply {
                Reply::Users(users) => Some(users),
                _ => None,
            });
        let found: Vec<Vec<UserSummary>> = found.collect();
        let cut = found.iter().any(|users| users.len() >= limit);
        let age = |user: &UserSummary| (user.key, (user.epoch, user.version));
        let mut users = newest(found.into_iter().flatten(), age);
        users.sort_by(|one, other| one.user.cmp(&other.user));
        let more = cut && users.len() >= limit || users.len() > limit;
        users.truncate(limit);
        RegistrationsAnswer {
            registrations: users.into_iter().map(|user| line(&view, user)).collect(),
            more,
            unreachable: replies.unreachable,
        }
    }

    /// Takes away what a user has registered, or one URI of it.
    pub(super) async fn unregister(
        &self,
        user: &str,
        uri: Option<&str>,
    ) -> Result<(), SignalError> {
        self.gather.door.unregister(user, uri).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::desk::fake::{Fake, about};
    use super::*;

    /// Goal: a user whom two members list is one, as the newer record has him.
    #[tokio::test]
    async fn each_user_is_listed_once() {
        let desk = Desk::at(Arc::new(Fake::default()), about(1));
        let listed = |limit| {
            let filter = UserFilter {
                limit,
                ..UserFilter::default()
            };
            desk.registrations(filter)
        };
        let answer = listed(9).await;
        let users = answer.registrations.iter();
        let users: Vec<(&str, &str)> = users.map(|one| (&*one.aor, &*one.owner)).collect();
        let alice = ("sip:alice@example.com", "b");
        assert_eq!(users, [alice, ("sip:zoe@example.com", "a")]);
        let phone = &answer.registrations[0].contacts[0];
        assert_eq!((&*phone.member, phone.q), ("b", 0.5));
        assert_eq!(
            (answer.more, answer.unreachable),
            (false, vec!["c".to_owned()])
        );
        let answer = listed(1).await;
        assert_eq!((answer.registrations.len(), answer.more), (1, true));
    }
}
