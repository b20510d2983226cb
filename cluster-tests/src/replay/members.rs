//! Extracts the members' history from a capture: their configuration, and when each started,
//! stalled, was partitioned or died.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use callring::capture::{
    Capture, CaptureEvent, CaptureEventKind, Member, PASSWORD_FILE, USERS_FILE,
};
use callring::config::{Config, Env, Flags};
use callring_proto::app::Apps;
use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::view::Metadata;

use super::comparison::seconds;
use super::id_map::PASSWORD;
use super::time;

/// A silence shorter than this is attributed to a slow member or a slow capture client, not to a
/// partition.
const SHORT_SILENCE_US: u64 = 1_500_000;
/// How long a member stays alive after its last sign of life, so that it can send its last captured
/// messages.
const GRACE: Duration = Duration::from_millis(3);

type Users<'a> = &'a dyn Fn(&[String]) -> String;

/// The settings of one incarnation of a member.
#[derive(Clone)]
pub(super) struct MemberSetup {
    pub(super) id: MemberId,
    pub(super) config: Config,
    pub(super) apps: Apps,
    pub(super) meta: Metadata,
}

/// A change in a member's state.
pub(super) enum MemberChange {
    Starts(Box<MemberSetup>),
    Advertises(Box<Metadata>),
    StallsUntil(Instant),
    CutOffUntil(Instant),
    Dies,
    /// It announces its departure before it exits.
    Leaves,
    /// It learns that another node's process is gone.
    Refused(NodeId),
}

/// A change of one member at a point in time.
pub(super) struct MemberEvent {
    pub(super) at: Instant,
    pub(super) member: String,
    pub(super) change: MemberChange,
}

/// Returns the member names and their events in chronological order. `users` generates the password
/// file for a list of domains.
pub(super) fn read(
    capture: &Capture,
    users: Users<'_>,
) -> Result<(Vec<String>, Vec<MemberEvent>), String> {
    let mut names = BTreeSet::new();
    let mut leaving = BTreeSet::new();
    let mut events = Vec::new();
    for (index, line) in capture.lines.iter().enumerate() {
        let name = &line.member;
        let at = time(line.at_us);
        let (at, change) = match &line.what {
            CaptureEventKind::Member(member) => {
                let started = line.at_us.checked_sub(member.up_us);
                if !names.insert(name.clone()) && started.is_none() {
                    continue; // The same process has restarted its recording.
                }
                let setup = setup(member, users).map_err(|error| format!("{name}: {error}"))?;
                (
                    started.map_or(Instant::START, time),
                    MemberChange::Starts(setup.into()),
                )
            }
            CaptureEventKind::Says(meta) => (at, MemberChange::Advertises(meta.clone())),
            CaptureEventKind::Stood(us) => (
                at,
                MemberChange::StallsUntil(at + Duration::from_micros(*us)),
            ),
            CaptureEventKind::Refused(node) => (at, MemberChange::Refused(*node)),
            CaptureEventKind::Ends => {
                leaving.insert(name);
                continue;
            }
            CaptureEventKind::Silent if leaving.remove(name) => (at + GRACE, MemberChange::Leaves),
            CaptureEventKind::Silent => match classify_silence(line, &capture.lines[index..]) {
                Some(change) => (at + GRACE, change),
                None => continue,
            },
            _ => continue,
        };

        let member = name.clone();
        events.push(MemberEvent { at, member, change });
    }

    if names.is_empty() {
        return Err("the capture names no member".into());
    }
    events.sort_by_key(|event| event.at);
    Ok((names.into_iter().collect(), events))
}

/// Classifies a member's silence as a crash or a partition. Returns `None` if it was brief or the
/// member recorded a stall.
fn classify_silence(silent: &CaptureEvent, later: &[CaptureEvent]) -> Option<MemberChange> {
    let own = || later.iter().filter(|line| line.member == silent.member);
    let Some(back) = own().find(|line| matches!(line.what, CaptureEventKind::Back)) else {
        return Some(MemberChange::Dies);
    };

    let meanwhile = || own().take_while(|line| line.at_us < back.at_us + SHORT_SILENCE_US);
    let is_new = |line: &CaptureEvent| match &line.what {
        CaptureEventKind::Member(member) => member.up_us < line.at_us - silent.at_us,
        _ => false,
    };
    if meanwhile().any(is_new) {
        return Some(MemberChange::Dies);
    }

    let stalled = meanwhile().any(|line| matches!(line.what, CaptureEventKind::Stood(_)));
    let is_long = back.at_us - silent.at_us > SHORT_SILENCE_US;
    (!stalled && is_long).then_some(MemberChange::CutOffUntil(time(back.at_us)))
}

fn setup(member: &Member, users: Users<'_>) -> Result<MemberSetup, String> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let process = std::process::id();
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let files = std::env::temp_dir().join(format!("callring-replay-{process}-{count}"));

    fs::create_dir(&files).map_err(|error| format!("{}: {error}", files.display()))?;
    let configured = configure(&member.config, users, &files);
    let _ = fs::remove_dir_all(&files); // Best effort: the files hold no secrets.
    let (config, apps) = configured?;

    Ok(MemberSetup {
        id: member.id,
        config,
        apps,
        meta: member.meta.clone(),
    })
}

fn configure(text: &str, users: Users<'_>, files: &Path) -> Result<(Config, Apps), String> {
    let [list, password] = [USERS_FILE, PASSWORD_FILE].map(|mark| files.join(mark));
    let text = text.replace(USERS_FILE, &list.to_string_lossy());
    let text = text.replace(PASSWORD_FILE, &password.to_string_lossy());

    let file = Some(("its configuration", text.as_str()));
    let config = Config::load(file, &Env::default(), &Flags::default());
    let config = config.map_err(|problems| problems.to_string())?;

    let users = config.app.users.as_ref().map(|file| users(&file.domains));
    for (path, content) in [(list, &*users.unwrap_or_default()), (password, PASSWORD)] {
        fs::write(&path, content)
            .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o600)))
            .map_err(|error| format!("{}: {error}", path.display()))?;
    }

    let apps = config.apps()?;
    Ok((config, apps))
}

/// Describes the member events and the gaps in the capture, for the report.
pub(super) fn notes(capture: &Capture, events: &[MemberEvent]) -> Vec<String> {
    let describe = |MemberEvent { at, member, change }: &MemberEvent| {
        let description = match change {
            MemberChange::Starts(setup) if *at == Instant::START => {
                return Some(format!("{member} ran callring {}", setup.meta.version));
            }
            MemberChange::Starts(_) => "starts".to_owned(),
            MemberChange::Advertises(meta) if meta.draining => "drains".to_owned(),
            MemberChange::StallsUntil(until) => format!("is paused until {}", seconds(*until)),
            MemberChange::Leaves => "leaves".to_owned(),
            MemberChange::CutOffUntil(_) => "is cut off".to_owned(),
            MemberChange::Dies => "dies; the last messages that it received are missing".to_owned(),
            MemberChange::Advertises(_) | MemberChange::Refused(_) => return None,
        };
        Some(format!("at {} {member} {description}", seconds(*at)))
    };

    let lost = |line: &CaptureEvent| match line.what {
        CaptureEventKind::Lost(count) => {
            let at = seconds(time(line.at_us));
            let member = &line.member;
            Some(format!(
                "before {at} {count} messages of {member} were not captured"
            ))
        }
        _ => None,
    };

    events
        .iter()
        .filter_map(describe)
        .chain(capture.lines.iter().filter_map(lost))
        .collect()
}
