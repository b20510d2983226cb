//! `callring duties`: lists the periodic tasks, trunk registrations and OPTIONS pings, each with
//! the member that runs it.

use crate::admin::api::{DutiesResponse, Duty};
use crate::config::Env;

use super::Outcome;
use super::table::{Table, age};
use super::watch::{Page, WatchArgs};

pub(super) fn run(watched: &WatchArgs, env: &Env) -> Outcome {
    watched.print(env, |query| {
        let response: DutiesResponse = query.get(env, "/v1/duties")?;
        Page::of(query, &response.duties[..], render, &response.unreachable)
    })
}

fn render(duties: &[Duty]) -> String {
    let headings = "DUTY MEMBER EPOCH STATE LAST EXPIRES NEXT ERROR".split(' ');
    let mut table = Table::new(headings)
        .right_aligned(&["EPOCH", "LAST", "EXPIRES", "NEXT"])
        .truncatable(&["ERROR"]);
    for duty in duties {
        table.row([
            duty.name.clone(),
            duty.owner.clone().unwrap_or_default(),
            duty.epoch
                .map_or_else(String::new, |epoch| epoch.to_string()),
            duty.state.clone(),
            duty.last.map_or_else(String::new, age),
            duty.left_s.map_or_else(String::new, age),
            duty.next_s.map_or_else(String::new, age),
            duty.error.clone().unwrap_or_default(),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_duty_member_and_state() {
        let duty = Duty {
            name: "register:carrier".to_owned(),
            owner: Some("n1".to_owned()),
            epoch: None,
            number: None,
            last: Some(3),
            state: "failed".to_owned(),
            left_s: None,
            next_s: Some(600),
            error: Some("403 Forbidden".to_owned()),
        };
        assert_eq!(
            render(&[duty]),
            "DUTY              MEMBER  EPOCH  STATE   LAST  EXPIRES    NEXT  ERROR\n\
             register:carrier  n1          -  failed    3s        -  10m00s  403 Forbidden\n"
        );
    }
}
