//! Parses and validates the `[[task]]` tables: periodic tasks that POST to a URL.

use std::time::Duration;

use callring_proto::app::{Apps, Task};
use callring_proto::base::task::Periodic;
use callring_runtime::config_reader::address::is_dns_label;
use callring_runtime::config_reader::{Place, Problem, Section, Sourced, in_range, url};

/// The maximum number of tasks. A shard checks each of its tasks once a second.
const TASKS_MAX: usize = 256;
/// The default time limit for the response.
const TIMEOUT_S: u32 = 30;
const TIMEOUT_S_MAX: u64 = 3_600;

/// A `[[task]]` as written.
#[derive(Clone, Debug)]
pub(super) struct RawTask {
    place: Place,
    name: Option<Sourced<String>>,
    every_s: Option<Sourced<u64>>,
    url: Option<Sourced<String>>,
    timeout_s: Option<Sourced<u64>>,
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

pub(super) fn read_task(mut task: Section<'_, '_>) -> RawTask {
    let raw = RawTask {
        place: task.place(),
        name: task.string("name"),
        every_s: task.number("every_s"),
        url: task.string("url"),
        timeout_s: task.number("timeout_s"),
    };

    task.finish();
    raw
}

pub(super) fn validate(raw_tasks: &[RawTask], problems: &mut Vec<Problem>) -> Vec<TaskConfig> {
    let mut tasks: Vec<TaskConfig> = Vec::new();
    for raw in raw_tasks {
        let every = in_range(
            raw.every_s.as_ref(),
            Periodic::EVERY_MAX.as_secs(),
            problems,
        );
        let timeout = in_range(raw.timeout_s.as_ref(), TIMEOUT_S_MAX, problems);
        let url = url(raw.url.as_ref(), problems);
        let (Some(name), Some(every), Some(url)) = (&raw.name, every, url) else {
            problems.push(Problem {
                place: raw.place.clone(),
                text: "a task needs `name`, `every_s` and `url`".to_owned(),
            });
            continue;
        };

        if !is_dns_label(&name.value) {
            let text = "invalid task name; use 1 to 63 letters, digits and hyphens, with no \
                        hyphen at either end";
            problems.push(name.problem(text));
        } else if tasks.iter().any(|other| other.name == name.value) {
            problems.push(name.problem(format!("duplicate task name \"{}\"", name.value)));
        } else if tasks.len() == TASKS_MAX {
            problems.push(name.problem(format!("too many tasks; the limit is {TASKS_MAX}")));
        }

        tasks.push(TaskConfig {
            name: name.value.clone(),
            every: Duration::from_secs(every.into()),
            url,
            timeout: Duration::from_secs(timeout.unwrap_or(TIMEOUT_S).into()),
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
