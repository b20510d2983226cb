//! A store in Redis, with one hash per member.
//!
//! Each record is a field of the hash. Redis can lose acknowledged writes, in a restart or a
//! failover. Each write therefore adds a numbered field and deletes the field of the previous
//! write. If there was nothing to delete, writes were lost, and the error makes the node write all
//! records again. Each write also renews the hash's expiry.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use percent_encoding::percent_decode_str;
use redis::{ErrorKind, Pipeline, RedisError, Value};

use super::redis_connection::Connection;
use super::{Archive, EXPIRY, Key, Store, WRITE_TIMEOUT};
use crate::dns::start_lookup;
use crate::http::tls_config_for;
use crate::pki::{self, PkiError};
use crate::util::pem;
use crate::util::text_file::{PEM_MAX, read_bytes};

const URL_FORM: &str = "redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] is expected, or rediss:// \
                        for TLS";
/// A field that this release writes but never checks. Release 3bb3eee, which may read the hash
/// after a downgrade, takes its absence to mean that Redis has dropped the hash.
const LEGACY_MARKER: &str = "whole";
/// The prefix of the field that numbers the latest write. Each write replaces the field, so its
/// absence shows that Redis has lost writes. This check needs no further Redis command, so it also
/// works for a Redis user that may run only the commands of release 3bb3eee.
const LATEST_WRITE_PREFIX: &str = "latest write number ";
/// Commands per pipeline, so that a large write does not time out.
const PIPELINE_MAX: usize = 2_000;
/// The interval at which the names of the servers are looked up while a connection lasts.
const LOOKUP_INTERVAL: Duration = Duration::from_mins(1);

/// The fields of a hash, and their values.
type Fields = Vec<(Vec<u8>, Vec<u8>)>;

/// A user and a password. Either may be empty.
#[derive(Clone, PartialEq, Eq)]
struct Login {
    user: String,
    password: String,
}

/// The contents of the files that are configured.
pub(super) struct FileContents {
    /// The CA certificates, in PEM.
    ca: Option<Vec<u8>>,
    password: Option<String>,
}

/// The address and credentials of a server.
#[derive(Clone, PartialEq, Eq)]
struct Server {
    tls: bool,
    host: String,
    port: u16,
    /// The credentials to try, in order. A `%` in the URL may or may not begin an escape, so they
    /// are listed with escapes decoded, and as written if that differs.
    logins: Vec<Login>,
    /// The credentials have no colon. They are a password, or the user for a password file.
    has_login_without_colon: bool,
    database: u16,
}

impl Server {
    /// Unlike the `url` crate, and like `redis-cli`, this accepts an unescaped `/` in a password.
    fn parse(url: &str, default_port: u16) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let tls = match scheme {
            "redis" => false,
            "rediss" => true,
            _ => return None,
        };

        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let decode = |text| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
        let mut logins = Vec::new();
        if let (Some(user), Some(password)) = (decode(user), decode(password)) {
            logins.push(Login { user, password });
        }
        logins.push(Login {
            user: user.to_owned(),
            password: password.to_owned(),
        });
        logins.dedup();

        let (address, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
            _ => (address, default_port),
        };

        let database = match database {
            "" => 0,
            number => number.parse().ok()?,
        };
        if host.is_empty() {
            return None;
        }

        Some(Self {
            tls,
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            logins,
            has_login_without_colon: !login.is_empty() && !login.contains(':'),
            database,
        })
    }

    /// Makes all logins use `password`, which comes from the password file.
    fn set_password(&mut self, password: &str) {
        if self.has_login_without_colon {
            // The single word in the URL was parsed as a password, but is probably the user. The
            // default user is still tried last, because the word may be an outdated password.
            let mut logins = self.logins.clone();
            for login in &mut logins {
                login.user = std::mem::take(&mut login.password);
            }
            logins.append(&mut self.logins);
            self.logins = logins;
        }

        for login in &mut self.logins {
            password.clone_into(&mut login.password);
        }
        self.logins.dedup();
    }

    /// Connects with each login in turn, until one is not rejected.
    fn connect(&self, ca: Option<&[u8]>) -> Result<Connection, RedisError> {
        let mut result = Err((ErrorKind::AuthenticationFailed, "no credentials").into());
        for login in &self.logins {
            result = self.connect_as(login, ca);
            let error = result.as_ref().err();
            if error.is_none_or(|error| error.kind() != ErrorKind::AuthenticationFailed) {
                break;
            }
        }
        result
    }

    fn connect_as(&self, login: &Login, ca: Option<&[u8]>) -> Result<Connection, RedisError> {
        let tls = self.tls.then(|| tls_config_for(ca)).transpose();
        let tls = tls.map_err(io::Error::other)?;
        let mut connection = Connection::open(&self.host, self.port, tls)?;
        if !login.password.is_empty() {
            connection.authenticate(&login.user, &login.password)?;
        }
        connection.select(self.database)?;
        Ok(connection)
    }

    /// Describes an error of this server, with a hint at its usual cause. `kind` is "Redis" or
    /// "Sentinel".
    fn error(&self, kind: &str, error: &RedisError) -> io::Error {
        let reason = match error.is_timeout() {
            true => format!("no response within {} s", WRITE_TIMEOUT.as_secs()),
            false => error.to_string(),
        };

        let hint = if reason.contains("NOAUTH") {
            "; give the password in the URL or in `redis_password_file`"
        } else if reason.contains("certificate") {
            "; `redis_ca` must hold the CA of a certificate that names this host"
        } else if self.tls && (error.is_timeout() || reason.contains("corrupt message")) {
            "; if the server does not use TLS, the URL must begin with redis://"
        } else if !self.tls && error.is_connection_dropped() && !error.is_connection_refusal() {
            "; if the server uses TLS, the URL must begin with rediss://"
        } else {
            ""
        };

        let Self { host, port, .. } = self;
        io::Error::other(format!("{kind} at {host}:{port}: {reason}{hint}"))
    }
}

/// A member's records in a Redis server. It connects on first use.
pub struct Redis {
    /// The server in the URL. With Sentinels, its host is the name of the master.
    server: Server,
    sentinels: Vec<Server>,
    password_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    /// The key of this member's hash.
    name: String,
    /// The open connection and its server, which may be a master that a Sentinel has named.
    connection: Option<(Server, Connection)>,
    /// The numbers of the hash's [`LATEST_WRITE_PREFIX`] fields. A failed write can leave two.
    latest_writes: BTreeSet<u64>,
    /// Whether the user may copy keys, once that is known.
    may_archive: Option<bool>,
    /// When the names of the servers were last looked up in advance.
    looked_up_at: Option<Instant>,
}

impl Redis {
    /// Uses the hash `name` at `redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`. With
    /// `rediss://` the connection uses TLS. The user and the password may have percent-escapes.
    /// If the server rejects them, they are sent as written.
    ///
    /// # Errors
    /// If the URL has another form.
    pub fn new(url: &str, name: &str) -> Result<Self, &'static str> {
        Ok(Self {
            server: Server::parse(url, 6379).ok_or(URL_FORM)?,
            sentinels: Vec::new(),
            password_file: None,
            ca_file: None,
            name: name.to_owned(),
            connection: None,
            latest_writes: BTreeSet::new(),
            may_archive: None,
            looked_up_at: None,
        })
    }

    /// Adds a Sentinel, by a URL of the same form. The host in the store's own URL is then the name
    /// of the master.
    ///
    /// # Errors
    /// If the URL has another form.
    pub fn sentinel(mut self, url: &str) -> Result<Self, &'static str> {
        self.sentinels
            .push(Server::parse(url, 26379).ok_or(URL_FORM)?);
        Ok(self)
    }

    /// Reads the password from the first line of this file, at each connection.
    #[must_use]
    pub fn password_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.password_file = Some(path.into());
        self
    }

    /// Trusts the CA certificates in this PEM file instead of the system's.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Runs each command that the store needs on a separate hash, and returns the address of the
    /// server.
    ///
    /// # Errors
    /// If the server cannot be reached, or rejects the credentials or a command.
    pub fn check(&mut self) -> io::Result<String> {
        let scratch = format!("{}:check", self.name);
        let name = std::mem::replace(&mut self.name, scratch);
        let latest_writes = std::mem::take(&mut self.latest_writes);

        let checked = self.list().and_then(|_| {
            self.write(&[])?;
            self.write(&[])?; // Only a second write deletes a field.
            self.clear()
        });
        self.name = name;
        self.latest_writes = latest_writes;
        checked?;

        let server = self
            .connection
            .as_ref()
            .map_or(&self.server, |(server, _)| server);
        Ok(format!("{}:{}", server.host, server.port))
    }

    /// Returns the CA certificates and the password, from the files that are configured.
    pub(super) fn read_files(&self) -> Result<FileContents, PkiError> {
        let ca = self.ca_file.as_deref().map(|path| {
            let content = read_bytes(path, PEM_MAX)?;
            let strict = pem::certificates(&content).and_then(|_| pem::strict(&content));
            let wrong =
                |reason| PkiError::new(path, format!("{reason}; a certificate in PEM is expected"));
            strict.map(String::into_bytes).map_err(wrong)
        });

        let password = self.password_file.as_deref().map(|path| {
            let text = pki::secret(path)?;
            let line = text
                .trim()
                .lines()
                .next()
                .map(|line| line.trim_end().to_owned());
            line.ok_or_else(|| PkiError::new(path, "the password is missing"))
        });
        Ok(FileContents {
            ca: ca.transpose()?,
            password: password.transpose()?,
        })
    }

    /// Connects to the server in the URL, or to the master that the first working Sentinel names.
    fn connect(&self) -> io::Result<(Server, Connection)> {
        let FileContents { ca, password } = self.read_files().map_err(io::Error::other)?;
        let mut server = self.server.clone();
        if let Some(password) = password {
            server.set_password(&password);
        }

        if self.sentinels.is_empty() {
            let connection = server
                .connect(ca.as_deref())
                .map_err(|error| server.error("Redis", &error))?;
            return Ok((server, connection));
        }

        let mut errors = Vec::new();
        for sentinel in &self.sentinels {
            match connect_to_master(sentinel, server.clone(), ca.as_deref()) {
                Ok(connected) => return Ok(connected),
                Err(error) => errors.push(error.to_string()),
            }
        }
        Err(io::Error::other(errors.join("; ")))
    }

    /// Returns whether the user may run the commands of an archive, and warns once if not.
    fn may_archive(&mut self) -> io::Result<bool> {
        if let Some(known) = self.may_archive {
            return Ok(known);
        }

        // Neither command changes anything: the key does not exist, and the payload is invalid.
        let key = format!("{}:check", self.name);
        let mut commands = redis::pipe();
        commands.cmd("DUMP").arg(&key);
        commands.cmd("RESTORE").arg(&key).arg(1).arg("");

        let replies: Vec<Value> = self.query(commands.ignore_errors())?;
        let is_denied =
            |reply: &Value| matches!(reply, Value::ServerError(error) if error.code() == "NOPERM");
        let may_archive = !replies.iter().any(is_denied);
        if !may_archive {
            tracing::warn!(
                "the Redis user may not run DUMP and RESTORE, so the store keeps no archive of \
                 its previous or unreadable contents; allow both commands to get one"
            );
        }

        self.may_archive = Some(may_archive);
        Ok(may_archive)
    }

    /// Writes changes in one pipeline, which also renews the expiry and checks that Redis still has
    /// the previous write.
    fn write_pipeline(&mut self, changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()> {
        let name = &self.name;
        let mut commands = redis::pipe();
        for (key, value) in changes {
            match value {
                Some(value) => commands.cmd("HSET").arg(name).arg(&key[..]).arg(value),
                None => commands.cmd("HDEL").arg(name).arg(&key[..]),
            }
            .ignore();
        }

        let next = self
            .latest_writes
            .last()
            .map_or(0, |last| last.wrapping_add(1));
        let field = |number: &u64| format!("{LATEST_WRITE_PREFIX}{number}");
        commands.hset(name, LEGACY_MARKER, "").ignore();
        commands.hset(name, field(&next), "").ignore();
        for earlier in &self.latest_writes {
            commands.hdel(name, field(earlier));
        }
        commands
            .cmd("EXPIRE")
            .arg(name)
            .arg(EXPIRY.as_secs())
            .ignore();

        // The only replies that are not ignored are those to the deletions of the earlier writes'
        // fields. Each is the number of fields deleted.
        let deleted: Vec<u8> = self.query(&commands)?;
        self.latest_writes = BTreeSet::from([next]);
        if deleted.contains(&0) {
            return Err(io::Error::other("Redis has lost earlier writes"));
        }
        Ok(())
    }

    /// Sends the commands. A connection is not used again after an error.
    fn query<T: redis::FromRedisValue>(&mut self, commands: &Pipeline) -> io::Result<T> {
        let (server, mut connection) = match self.connection.take() {
            Some(connected) => connected,
            None => self.connect()?,
        };
        let reply = commands
            .query(&mut connection)
            .map_err(|error| server.error("Redis", &error))?;

        self.refresh_addresses(&server);
        self.connection = Some((server, connection));
        Ok(reply)
    }

    /// Keeps the addresses of the Sentinels and of the `current` server in the cache of host names,
    /// so that the next connection does not depend on DNS.
    fn refresh_addresses(&mut self, current: &Server) {
        if self
            .looked_up_at
            .is_some_and(|at| at.elapsed() < LOOKUP_INTERVAL)
        {
            return;
        }

        self.looked_up_at = Some(Instant::now());
        for server in self.sentinels.iter().chain([current]) {
            drop(start_lookup(&server.host, server.port));
        }
    }
}

/// Asks `sentinel` for the master's address and connects to it, as the Sentinel client
/// specification describes. The `redis` crate's own lookup has no timeout, so a Sentinel whose
/// machine has died would block the store.
fn connect_to_master(
    sentinel: &Server,
    mut server: Server,
    ca: Option<&[u8]>,
) -> io::Result<(Server, Connection)> {
    let mut lookup = redis::cmd("SENTINEL");
    lookup.arg("get-master-addr-by-name").arg(&server.host);

    let address: Option<(String, u16)> = sentinel
        .connect(ca)
        .and_then(|mut connection| lookup.query(&mut connection))
        .map_err(|error| sentinel.error("Sentinel", &error))?;

    let Server { host, port, .. } = sentinel;
    let name = &server.host;
    let unknown = || io::Error::other(format!("Sentinel at {host}:{port} has no master {name}"));

    (server.host, server.port) = address.ok_or_else(unknown)?;

    let connected = server.connect(ca).and_then(|mut connection| {
        let role: Vec<Value> = redis::cmd("ROLE").query(&mut connection)?;
        Ok((role, connection))
    });
    let (role, connection) = connected.map_err(|error| server.error("Redis", &error))?;

    if role.first() != Some(&Value::BulkString(b"master".to_vec())) {
        let Server { host, port, .. } = server;
        return Err(io::Error::other(format!(
            "Redis at {host}:{port} is not the master"
        )));
    }
    Ok((server, connection))
}

impl Store for Redis {
    fn list(&mut self) -> io::Result<Vec<(Key, Vec<u8>)>> {
        let mut cursor = 0_u64;
        let mut entries = BTreeMap::new();
        self.may_archive()?;
        self.latest_writes.clear();

        loop {
            let mut scan = redis::pipe();
            scan.cmd("HSCAN")
                .arg(&self.name)
                .arg(cursor)
                .arg("COUNT")
                .arg(1_000);
            let ((next, fields),): ((u64, Fields),) = self.query(&scan)?;
            for (field, value) in fields {
                if let Some(number) = field.strip_prefix(LATEST_WRITE_PREFIX.as_bytes()) {
                    let number = String::from_utf8_lossy(number).parse::<u64>();
                    self.latest_writes.extend(number.ok());
                } else if let Ok(key) = Key::try_from(field) {
                    entries.insert(key, value);
                }
            }

            if next == 0 {
                return Ok(entries.into_iter().collect());
            }
            cursor = next;
        }
    }

    fn write(&mut self, changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()> {
        // Without changes there is still one pipeline, which renews the expiry and detects loss.
        if changes.is_empty() {
            return self.write_pipeline(&[]);
        }

        for chunk in changes.chunks(PIPELINE_MAX) {
            self.write_pipeline(chunk)?;
        }
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        self.latest_writes.clear();
        self.query(redis::pipe().del(&self.name).ignore())
    }

    fn repair(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn archive(&mut self, kind: Archive) -> io::Result<Option<String>> {
        if !self.may_archive()? {
            return Ok(None);
        }

        // COPY would need Redis 6.2.
        let (dump,): (Option<Vec<u8>>,) = self.query(redis::pipe().cmd("DUMP").arg(&self.name))?;
        let Some(dump) = dump else { return Ok(None) };

        let key = format!("{}:{}", self.name, kind.name());
        let mut restore = redis::pipe();
        restore
            .cmd("RESTORE")
            .arg(&key)
            .arg(EXPIRY.as_secs() * 1_000);
        self.query::<()>(restore.arg(dump).arg("REPLACE").ignore())?;
        Ok(Some(format!("Redis key {key}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_redis_cli_reads_them() {
        for (url, expected) in [
            ("redis://db", "false db 6379 : 0"),
            ("rediss://[::1]/2", "true ::1 6379 : 2"),
            ("redis://:p@ss@db:7", "false db 7 :p@ss 0"),
            ("redis://me:p/w@[::1]:7/", "false ::1 7 me:p/w 0"),
            (
                "redis://m%65:a%2Bb%2F+100%@db",
                "false db 6379 me:a+b/+100% 0",
            ),
            ("redis://:%ff@db", "false db 6379 :%ff 0"),
            ("redis://secret@db", "false db 6379 :secret 0"),
        ] {
            let Server {
                tls,
                host,
                port,
                logins,
                database,
                ..
            } = Server::parse(url, 6379).unwrap();
            let Login { user, password } = &logins[0];
            assert_eq!(
                format!("{tls} {host} {port} {user}:{password} {database}"),
                expected
            );
        }
        for url in [
            "db",
            "http://db",
            "redis://",
            "redis://db:x",
            "redis://db/x",
        ] {
            assert!(Redis::new(url, "n").is_err(), "{url}");
        }
    }
}
