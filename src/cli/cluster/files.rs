//! Selects and installs the files in /etc/callring that all nodes share: the configuration, and the
//! files and directories there that it names.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::fs::{chown, fchown};
use std::path::{Component, Path, PathBuf};

use callring_runtime::pki::shared_files::{BYTES_MAX, COUNT_MAX};
use serde_json::Value;

use super::CONFIG_FILE;
use super::service_user::{self, ServiceUser};
use crate::cli::output;
use crate::config::ListedConfig;

pub(super) const DIRECTORY: &str = "/etc/callring";
/// The configuration that the package installs. Replacing it loses nothing.
const PACKAGED_CONFIG: &[u8] = include_bytes!("../../../deploy/debian/callring.toml");

/// A file to install.
pub(super) struct NewFile {
    pub(super) path: PathBuf,
    pub(super) content: Vec<u8>,
}

/// What happens to a file that exists with other content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Existing {
    /// It is kept, and no file is installed.
    Keep,
    Replace,
}

/// Whether `path` names something below [`DIRECTORY`].
fn is_inside(path: &Path) -> bool {
    let is_name = |part: Component<'_>| matches!(part, Component::Normal(_));
    path.strip_prefix(DIRECTORY)
        .is_ok_and(|rest| rest.file_name().is_some() && rest.components().all(is_name))
}

/// Returns the paths below [`DIRECTORY`] that the node's settings name.
fn named_paths(listed: &ListedConfig) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::new();
    // Root runs `on_acquire`, so the node must neither own nor distribute its script.
    let settings = listed.settings.iter();
    let settings = settings.filter(|setting| setting.key != "on_acquire");
    let mut values = Vec::from_iter(settings.map(|setting| &setting.value));
    while let Some(value) = values.pop() {
        match value {
            Value::String(text) => paths.extend([PathBuf::from(text)]),
            Value::Array(items) => values.extend(items),
            Value::Object(fields) => values.extend(fields.values()),
            _ => {}
        }
    }

    // A certificate may be named without its extensions.
    for files in listed.config.certificate_files() {
        paths.extend([files.cert, files.key]);
    }
    paths.retain(|path| is_inside(path) && path != Path::new(CONFIG_FILE));
    paths
}

/// Returns the owner and the mode of a shared file. The node can only read its configuration.
fn owner_and_mode(path: &Path, user: ServiceUser) -> (u32, Permissions) {
    match path == Path::new(CONFIG_FILE) {
        true => (0, Permissions::from_mode(0o640)),
        false => (user.uid, Permissions::from_mode(0o600)),
    }
}

/// Gives the node's user access to the configuration and the files that it names.
pub(super) fn grant_access(listed: &ListedConfig, user: ServiceUser) -> Result<(), String> {
    let mut paths = named_paths(listed).into_iter().chain([CONFIG_FILE.into()]);
    paths.try_for_each(|path| grant_file(&path, user))
}

/// Gives the node's user access to `path`, if that is a file of root's that has no such grant.
fn grant_file(path: &Path, user: ServiceUser) -> Result<(), String> {
    let needs_grant = fs::symlink_metadata(path).is_ok_and(|old| {
        let is_public_config = path == Path::new(CONFIG_FILE) && old.mode() & 0o004 != 0;
        old.is_file() && old.uid() == 0 && old.gid() != user.gid && !is_public_config
    });
    if !needs_grant {
        return Ok(());
    }

    let shown = path.display();
    let (owner, mode) = owner_and_mode(path, user);
    fs::set_permissions(path, mode)
        .and_then(|()| chown(path, Some(owner), Some(user.gid)))
        .map_err(|error| format!("{shown}: cannot change its owner: {error}"))?;
    output::note(&format!(
        "restricted {shown} to root and the user {}",
        service_user::NAME
    ));
    Ok(())
}

/// Returns the files that a joining host needs. It prints a note for those beyond the limits.
pub(super) fn to_share(listed: &ListedConfig) -> Vec<PathBuf> {
    let size = |path: &PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
    let mut named = Vec::from_iter(named_paths(listed));
    // Prompts must not displace a secret.
    named.sort_by_key(|path| path.is_dir());

    let mut shared = BTreeSet::from([PathBuf::from(CONFIG_FILE)]);
    for path in named {
        let mut with_path = shared.clone();
        add_files(&path, &mut with_path);

        if with_path.len() <= COUNT_MAX && with_path.iter().map(size).sum::<u64>() <= BYTES_MAX {
            shared = with_path;
        } else {
            output::note(&format!(
                "warning: copy {} to each host yourself; a token covers at most {COUNT_MAX} files \
                 and {} MiB",
                path.display(),
                BYTES_MAX >> 20
            ));
        }
    }
    Vec::from_iter(shared)
}

/// Adds the file at `path`, or the files below it.
fn add_files(path: &Path, files: &mut BTreeSet<PathBuf>) {
    if path.is_file() {
        files.insert(path.to_owned());
        return;
    }

    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        let path = entry.path();
        // A link to a directory could form a loop.
        if !(path.is_symlink() && path.is_dir()) {
            add_files(&path, files);
        }
    }
}

/// Installs the files that are missing or differ.
pub(super) fn install(
    files: &[NewFile],
    existing: Existing,
    user: ServiceUser,
) -> Result<(), String> {
    let mut changed = Vec::new();
    let mut conflicts = Vec::new();
    for file in files {
        let shown = file.path.display();
        if !is_inside(&file.path) {
            return Err(format!(
                "{shown} is not in {DIRECTORY}; nothing was changed"
            ));
        }

        match fs::read(&file.path) {
            Ok(old) if old == file.content => continue,
            Ok(old) if old == PACKAGED_CONFIG => {}
            Ok(_) => conflicts.push(shown.to_string()),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(format!("{shown}: {error}; nothing was changed")),
        }
        changed.push(file);
    }

    if existing == Existing::Keep && !conflicts.is_empty() {
        return Err(format!(
            "these files exist with other content: {}; nothing was changed; move them away, or \
             add --overwrite",
            conflicts.join(", ")
        ));
    }

    for file in changed {
        let shown = file.path.display();
        write(file, user).map_err(|error| format!("{shown}: cannot be written: {error}"))?;
        output::note(&format!("wrote {shown}"));
    }

    // A file that had the right content may have been copied here by root.
    files
        .iter()
        .try_for_each(|file| grant_file(&file.path, user))
}

/// Replaces a file atomically.
fn write(file: &NewFile, user: ServiceUser) -> io::Result<()> {
    let directory = file.path.parent().expect("the path is inside a directory");
    create_directory(directory)?;

    let temporary = file.path.with_added_extension("callring-new");
    // A run that was interrupted may have left it behind.
    let _ = fs::remove_file(&temporary);
    let mut new = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;

    let (owner, mode) = owner_and_mode(&file.path, user);
    fchown(&new, Some(owner), Some(user.gid))?;
    new.set_permissions(mode)?;
    new.write_all(&file.content)?;
    new.sync_all()?;

    fs::rename(&temporary, &file.path)?;
    File::open(directory)?.sync_all()
}

/// Creates a directory and its parents, so that the node can enter them whatever the umask is.
fn create_directory(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.exists()) else {
        return Ok(());
    };

    create_directory(parent)?;
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o755))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Env, Flags};

    #[test]
    fn only_paths_below_the_directory_are_accepted() {
        assert!(is_inside(Path::new("/etc/callring/sounds/a.wav")));
        for path in [
            "/etc/callring",
            "/etc/callring/../passwd",
            "/etc/callring2/a",
            "users",
            "",
        ] {
            assert!(!is_inside(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn named_paths_omit_other_directories_and_the_script_that_root_runs() {
        let text = "
            sip.certificates = ['/etc/callring/a', { cert = '/etc/callring/b', key = '/etc/b' }]
            virtual_ip = { address = '10.0.0.10', on_acquire = '/etc/callring/assign' }
            registrar = { domains = ['example.com'], users = '/etc/callring/users' }
            app.menu = { url = 'http://127.0.0.1/', secret_file = '/etc/callring/secret' }";
        let file = Some(("c.toml", text));
        let listed = Config::load_listed(file, &Env::default(), &Flags::default(), None).unwrap();

        let names = ["a", "a.key", "a.pem", "b", "secret", "users"];
        let expected = names.map(|name| Path::new(DIRECTORY).join(name));
        assert_eq!(named_paths(&listed), BTreeSet::from(expected));
    }
}
