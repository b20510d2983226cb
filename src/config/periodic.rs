//! Parses and validates the `[[task]]` tables: periodic tasks that POST to a URL.

use std::time::Duration;

use callring_proto::app::{Apps, Task};
use callring_proto::base::task::Periodic;
use callring_runtime::config_reader::address::is_dns_label;
use callring_runtime::config_reader::keys::{
    GivenValues, Key, NoDefault, Number, Text, declare_keys,
};
use callring_runtime::config_reader::{Sourced, Validator, url};

/// The maximum number of tasks. A shard checks each of its tasks once a second.
const TASKS_MAX: usize = 256;

declare_keys! {
    pub(super) table "task" with shared(), listed_as_written();

    /// The task's unique name (1 to 63 letters, digits and hyphens, with no hyphen at either end).
    /// Required.
    const NAME: Key<Text> = Key::text("name", None).example(r#""billing""#);

    /// The interval between the starts of two runs, in seconds ({range}). Required.
    const EVERY_S: Key<Number<NoDefault>> =
        Key::optional_number("every_s", 1..=Periodic::EVERY_MAX.as_secs()).example("60");

    /// The webhook (HTTP or HTTPS) to which each run posts `name`, `series`, `epoch` and `number`
    /// as JSON. Required.
    const URL: Key<Text> = Key::text("url", None).example(r#""http://127.0.0.1:9000/billing""#);

    /// The timeout of the webhook, in seconds ({range}). Default: {default}.
    const TIMEOUT_S: Key<Number> = Key::number("timeout_s", 1..=3_600, || 30);
}

/// A `[[task]]`, validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskConfig {
    /// The task's name, which must be the same on every member.
    pub name: String,
    /// The interval between the starts of consecutive runs.
    pub every: Duration,
    /// The URL that each run posts to.
    pub url: String,
    /// The time limit for the response.
    pub timeout: Duration,
}

impl TaskConfig {
    /// Adds `task` to `apps`.
    pub(crate) fn add(apps: Apps, task: &Self) -> Apps {
        let url = task.url.clone();
        let timeout = task.timeout;
        apps.periodic(Periodic::new(&task.name, task.every, move |run| {
            Task::post(&url, &run).timeout(timeout)
        }))
    }
}

pub(super) fn validate(check: &mut Validator, tables: &[Sourced<GivenValues>]) -> Vec<TaskConfig> {
    let mut tasks: Vec<TaskConfig> = Vec::new();
    for table in tables {
        let every = EVERY_S
            .value_if_given(check, table)
            .map(Duration::from_secs);
        let timeout = Duration::from_secs(TIMEOUT_S.value(check, table));
        let url = url(URL.given(table), &mut check.problems);
        let (Some(name), Some(every), Some(url)) = (NAME.given(table), every, url) else {
            check.error(table, "a task needs `name`, `every_s` and `url`");
            continue;
        };

        if !is_dns_label(&name.value) {
            let text = "invalid task name; use 1 to 63 letters, digits and hyphens, with no \
                        hyphen at either end";
            check.error(name, text);
        } else if tasks.iter().any(|other| other.name == name.value) {
            check.error(name, format!("duplicate task name \"{}\"", name.value));
        } else if tasks.len() == TASKS_MAX {
            check.error(name, format!("too many tasks; the limit is {TASKS_MAX}"));
        }

        tasks.push(TaskConfig {
            name: name.value.clone(),
            every,
            url,
            timeout,
        });
    }

    tasks
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, Env, Flags};

    const TASK: &str = "[[task]]\nname = \"bill\"\nevery_s = 60\nurl = \"http://a/b\"\n";

    #[test]
    fn task_is_validated_and_part_of_shared_hash() {
        let load = |text: &str| Config::load(Some(("c", text)), &Env::default(), &Flags::default());
        for (text, expected) in [
            (TASK.replace("60", "0"), "out of range: 1 to 604800"),
            (TASK.replace("url", "#"), "a task needs"),
            (TASK.replace("http", "ftp"), "must begin with http://"),
            (TASK.replace("bill", "a b"), "invalid task name"),
            (TASK.repeat(2), "duplicate task name"),
        ] {
            let problems = load(&text).expect_err(expected).0;
            assert!(problems[0].text.contains(expected), "{problems:?}");
        }
        let hash = |text: &str| load(text).expect("the settings are valid").shared_hash();
        assert_ne!(hash(TASK), hash(&TASK.replace("60", "61")));
    }
}
