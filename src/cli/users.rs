//! `callring users add|remove|passwd|list`: edits the registrar's users file.
//!
//! The file has one `user:realm:HA1` line for each user and digest algorithm. A running node may
//! read it at any time. An edit therefore takes a lock, validates the result as a node would, and
//! replaces the file atomically. The lines of other users, and comments, are kept.

mod locked_file;
mod password;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::config::Env;
use callring_proto::app::Users;
use callring_proto::sip::Uri;
use callring_proto::sip::digest::Hash;
use callring_runtime::util::text_file::{self, USERS_MAX};
use serde_json::json;

use self::locked_file::LockedFile;
use super::table::{Table, escape_controls};
use super::{Failure, Outcome, config_file, examples, output};

/// `callring users`
#[derive(Debug, clap::Subcommand)]
pub(super) enum UsersCommand {
    /// Add a user; the password comes from a prompt, stdin or a file
    #[command(after_help = examples::USERS_ADD)]
    Add(PasswordArgs),
    /// Change a user's password
    #[command(after_help = examples::USERS_PASSWD)]
    Passwd(PasswordArgs),
    /// Remove a user
    #[command(after_help = examples::USERS_REMOVE)]
    Remove(UserArgs),
    /// List the users and their digest algorithms
    #[command(after_help = examples::USERS_LIST)]
    List {
        #[command(flatten)]
        location: Location,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// The flags that select the users file.
#[derive(Debug, clap::Args)]
pub(super) struct Location {
    /// Configuration file that names the users file and the domains [env: CALLRING_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<String>,
    /// The users file itself, instead of --config
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    file: Option<PathBuf>,
}

/// The arguments that select a user.
#[derive(Debug, clap::Args)]
pub(super) struct UserArgs {
    /// The user; the default domain is the first of `domains`, or the only one in --file
    #[arg(value_name = "NAME[@DOMAIN]")]
    user: String,
    #[command(flatten)]
    location: Location,
}

/// `callring users add` and `callring users passwd`
#[derive(Debug, clap::Args)]
pub(super) struct PasswordArgs {
    #[command(flatten)]
    user: UserArgs,
    /// Read the password from this file instead of the terminal or stdin
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Digest algorithm; may be repeated [default: those that the user has, or md5]
    #[arg(long, value_name = "NAME")]
    algorithm: Vec<Algorithm>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Algorithm {
    Md5,
    #[value(name = "sha-256", alias = "sha256")]
    Sha256,
}

impl Algorithm {
    const fn hash(self) -> Hash {
        match self {
            Self::Md5 => Hash::Md5,
            Self::Sha256 => Hash::Sha256,
        }
    }
}

/// A user's name and lower-case realm.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct User {
    name: String,
    realm: String,
}

impl User {
    fn new(name: &str, realm: &str) -> Self {
        Self {
            name: name.to_owned(),
            realm: realm.to_ascii_lowercase(),
        }
    }
}

impl std::fmt::Display for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&escape_controls(&format!("{}@{}", self.name, self.realm)))
    }
}

/// Returns the user and algorithm of a `user:realm:HA1` line, and `None` for any other line.
fn parse_line(line: &str) -> Option<(User, Algorithm)> {
    let line = line.trim();
    if line.starts_with('#') {
        return None;
    }

    let (name, rest) = line.split_once(':')?;
    let (realm, ha1) = rest.split_once(':')?;
    // The line does not name its algorithm. A SHA-256 hash has 64 hexadecimal digits.
    let algorithm = match ha1.len() {
        64 => Algorithm::Sha256,
        _ => Algorithm::Md5,
    };
    Some((User::new(name, realm), algorithm))
}

/// Returns the distinct realms in the text of a users file, sorted.
fn realms(text: &str) -> Vec<String> {
    let realms = text
        .lines()
        .filter_map(parse_line)
        .map(|(user, _)| user.realm);
    Vec::from_iter(realms.collect::<BTreeSet<_>>())
}

/// Returns `text` with `lines` in place of the user's lines, or at the end if the user has none.
fn replace_user(text: &str, user: &User, mut lines: String) -> String {
    let mut edited = String::with_capacity(text.len() + lines.len());
    for line in text.lines() {
        if parse_line(line).is_some_and(|(owner, _)| owner == *user) {
            // The new lines replace the user's first line, and the others are dropped.
            edited += &std::mem::take(&mut lines);
        } else {
            edited.extend([line, "\n"]);
        }
    }
    edited + &lines
}

/// Whether a command expects that its user is in the file already.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    /// The user must not exist yet. The file may be missing too.
    NewUser,
    ExistingUser,
}

/// The users file, and the registrar's domains if the configuration is known.
struct UsersFile {
    path: PathBuf,
    domains: Option<Vec<String>>,
}

impl UsersFile {
    fn locate(location: &Location, env: &Env) -> Result<Self, Failure> {
        if let Some(path) = location.file.clone() {
            return Ok(Self {
                path,
                domains: None,
            });
        }

        let file = location.config.as_deref().or(env.get("CALLRING_CONFIG"));
        let missing = "name the configuration with --config FILE, or the users file with --file";
        let file = file.ok_or_else(|| missing.to_owned())?;
        let users = config_file(file, env)?.app.users;
        if let Some(users) = users
            && let Some(path) = users.path
        {
            return Ok(Self {
                path,
                domains: Some(users.domains),
            });
        }
        Err(Failure(format!(
            "{file} has no users file; set users = \"FILE\" in [registrar]"
        )))
    }

    fn read(&self, expect: Expect) -> Result<String, Failure> {
        match text_file::read(&self.path, USERS_MAX) {
            Err(error) if expect == Expect::NewUser && error.is_not_found() => Ok(String::new()),
            read => Ok(read.map_err(String::from)?),
        }
    }

    /// Checks `text` as a node would, and returns the number of users.
    fn validate(&self, text: &str) -> Result<usize, String> {
        let domains = self.domains.clone().unwrap_or_else(|| realms(text));
        let users = Users::read(text, &domains)
            .map_err(|error| format!("{}:{}: {}", self.path.display(), error.line, error.fault))?;
        Ok(users.count())
    }

    /// Parses `NAME[@DOMAIN]`. `text` is the content of the file.
    fn user(&self, given: &str, text: &str) -> Result<User, Failure> {
        let (name, realm) = match given.rsplit_once('@') {
            Some((name, realm)) => (name, Some(realm.to_owned())),
            None => (given, self.default_realm(text)),
        };

        let shown = name.escape_debug();
        let realm =
            realm.ok_or_else(|| format!("the domain is not known; write {shown}@DOMAIN"))?;
        Ok(User::new(name, &realm))
    }

    /// Returns the registrar's first domain or, without a configuration, the only realm in `text`.
    fn default_realm(&self, text: &str) -> Option<String> {
        if let Some(domains) = &self.domains {
            return domains.first().cloned();
        }

        match &realms(text)[..] {
            [only] => Some(only.clone()),
            _ => None,
        }
    }

    /// Checks that a node would accept a line for `user`, and would read it as that user.
    fn check_new(&self, user: &User) -> Result<(), String> {
        let User { name, realm } = user;
        let is_forbidden = |letter: char| letter.is_control() || ":@\u{feff}".contains(letter);
        if name.contains(is_forbidden) || name.starts_with('#') || name.trim() != name {
            return Err(
                "a user name has no `:`, `@` or control character, does not start with \
                        `#`, and does not start or end with a space"
                    .to_owned(),
            );
        }

        let uri = format!("sip:{realm}");
        if realm.contains(':') || !Uri::parse(&uri).is_ok_and(|uri| uri.host.as_str() == realm) {
            return Err("its domain is not valid, e.g. example.com".to_owned());
        }

        let domains = self.domains.clone().unwrap_or_else(|| vec![realm.clone()]);
        let line = format!("{name}:{realm}:{}", Hash::Md5.secret(name, realm, ""));
        Users::read(&line, &domains)
            .map(drop)
            .map_err(|error| error.fault)
    }

    /// Returns the user's algorithms. Fails if the user's presence in `text` is not as expected.
    fn algorithms(
        &self,
        text: &str,
        user: &User,
        expect: Expect,
    ) -> Result<Vec<Algorithm>, String> {
        let algorithms: Vec<Algorithm> = text
            .lines()
            .filter_map(parse_line)
            .filter(|(owner, _)| owner == user)
            .map(|(_, algorithm)| algorithm)
            .collect();

        let path = self.path.display();
        match expect {
            Expect::NewUser if !algorithms.is_empty() => Err(format!(
                "{user} is already in {path}; `callring users passwd` changes the password"
            )),
            Expect::ExistingUser if algorithms.is_empty() => {
                Err(format!("{user} is not in {path}"))
            }
            _ => Ok(algorithms),
        }
    }

    /// Replaces the lines of `user` with those that `lines` returns for the user's algorithms.
    /// Returns the number of users that remain.
    fn edit(
        &self,
        user: &User,
        expect: Expect,
        lines: impl FnOnce(Vec<Algorithm>) -> String,
    ) -> Result<usize, Failure> {
        let file = LockedFile::lock(&self.path)?;
        let text = self.read(expect)?;
        let algorithms = self.algorithms(&text, user, expect)?;
        let edited = replace_user(&text, user, lines(algorithms));

        let count = self.validate(&edited).map_err(|in_edited| {
            // Prefer an error in the unedited text, whose line number is that of the file on disk.
            let reason = self.validate(&text).err().unwrap_or(in_edited);
            format!("{reason}; nothing was changed")
        })?;

        if edited.len() as u64 > USERS_MAX {
            let limit = USERS_MAX >> 20;
            return Err(Failure(format!(
                "the file would exceed its limit of {limit} MiB"
            )));
        }

        file.replace(&edited)?;
        Ok(count)
    }
}

pub(super) fn run(command: &UsersCommand, env: &Env) -> Outcome {
    match command {
        UsersCommand::Add(args) => set_password(args, Expect::NewUser, env),
        UsersCommand::Passwd(args) => set_password(args, Expect::ExistingUser, env),
        UsersCommand::Remove(args) => remove(args, env),
        UsersCommand::List { location, json } => list(&UsersFile::locate(location, env)?, *json),
    }
}

fn set_password(args: &PasswordArgs, expect: Expect, env: &Env) -> Outcome {
    let file = UsersFile::locate(&args.user.location, env)?;
    // Mistakes are reported before the prompt. The lock is taken only after the prompt, so that
    // other edits do not wait while the password is typed.
    let text = file.read(expect)?;
    let user = file.user(&args.user.user, &text)?;
    file.check_new(&user)
        .map_err(|reason| format!("{user} cannot be a user: {reason}"))?;
    file.algorithms(&text, &user, expect)?;

    let password = password::read(args.password_file.as_deref(), &user.to_string())?;
    file.edit(&user, expect, |existing| {
        let algorithms = if !args.algorithm.is_empty() {
            args.algorithm.clone()
        } else if !existing.is_empty() {
            existing
        } else {
            vec![Algorithm::Md5]
        };
        password_lines(&user, &password, BTreeSet::from_iter(algorithms))
    })?;

    if file.domains.is_none() && !realms(&text).contains(&user.realm) {
        output::note(&format!(
            "note: a node rejects the file unless {} is one of its `domains`",
            user.realm
        ));
    }

    let path = file.path.display();
    output::result(&match expect {
        Expect::NewUser => format!("added {user} to {path}"),
        Expect::ExistingUser => format!("changed the password of {user} in {path}"),
    })
}

/// Returns one `user:realm:HA1` line for each algorithm.
fn password_lines(user: &User, password: &str, algorithms: BTreeSet<Algorithm>) -> String {
    let User { name, realm } = user;
    let mut lines = String::new();
    for algorithm in algorithms {
        let ha1 = algorithm.hash().secret(name, realm, password);
        lines += &format!("{name}:{realm}:{ha1}\n");
    }
    lines
}

fn remove(args: &UserArgs, env: &Env) -> Outcome {
    let file = UsersFile::locate(&args.location, env)?;
    let user = file.user(&args.user, &file.read(Expect::ExistingUser)?)?;

    let remaining = file.edit(&user, Expect::ExistingUser, |_| String::new())?;
    if remaining == 0 {
        output::note(&format!(
            "warning: no user is left, and a running node does not load an empty file; it accepts \
             {user} until another user is added or it is restarted"
        ));
    }
    output::result(&format!("removed {user} from {}", file.path.display()))
}

fn list(file: &UsersFile, as_json: bool) -> Outcome {
    let text = file.read(Expect::ExistingUser)?;
    file.validate(&text)?;

    let mut users: BTreeMap<User, BTreeSet<&str>> = BTreeMap::new();
    for (user, algorithm) in text.lines().filter_map(parse_line) {
        users
            .entry(user)
            .or_default()
            .insert(algorithm.hash().as_str());
    }

    if as_json {
        let rows = users.iter().map(|(user, algorithms)| {
            json!({ "name": user.name, "domain": user.realm, "algorithms": algorithms })
        });
        return output::json(&json!({ "users": rows.collect::<Vec<_>>() }));
    }

    let mut table = Table::new(["USER", "ALGORITHMS"]);
    for (user, algorithms) in users {
        table.row([user.to_string(), Vec::from_iter(algorithms).join(", ")]);
    }
    output::result(&table.render())
}
