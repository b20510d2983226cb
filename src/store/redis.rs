//! One hash in Redis for each member. A few commands of RESP2 over a plain connection are all that
//! it takes, where the usual client would bring a parser of URLs and all of Unicode.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use super::{EXPIRY, Key, Store};

const TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than any record, and than any line.
const BULK_MAX: u64 = 4 << 20;

/// A member's records in a Redis server. It shows no password.
pub struct Redis {
    address: String,
    /// What is said first on each connection.
    greeting: Vec<Vec<String>>,
    name: String,
    connection: Option<BufReader<TcpStream>>,
}

fn other(why: impl Into<String>) -> io::Error {
    io::Error::other(why.into())
}

/// One reply: the texts and numbers in it, in order.
fn read(from: &mut BufReader<TcpStream>, parts: &mut Vec<Vec<u8>>) -> io::Result<()> {
    let mut left = 1_u64;
    while left > 0 {
        left -= 1;
        let mut line = String::new();
        from.take(BULK_MAX).read_line(&mut line)?;
        let line = line.trim_end().split_at_checked(1);
        let (kind, rest) = line.ok_or_else(|| other("Redis has closed the connection"))?;
        match (kind, rest.parse::<u64>()) {
            ("+" | ":", _) => parts.push(rest.into()),
            ("*", Ok(count)) => left = left.saturating_add(count),
            ("$", Ok(length @ ..=BULK_MAX)) => {
                let mut bulk = vec![0; length as usize + 2];
                from.read_exact(&mut bulk)?;
                bulk.truncate(length as usize);
                parts.push(bulk);
            }
            _ => return Err(other(format!("Redis says: {}", rest.escape_debug()))),
        }
    }
    Ok(())
}

/// Says all of them, and gives the reply to the last.
fn ask<W: AsRef<[u8]>>(
    connection: &mut BufReader<TcpStream>,
    commands: &[Vec<W>],
) -> io::Result<Vec<Vec<u8>>> {
    let (mut bytes, mut parts) = (Vec::new(), Vec::new());
    for command in commands {
        write!(bytes, "*{}\r\n", command.len())?;
        for word in command.iter().map(W::as_ref) {
            write!(bytes, "${}\r\n", word.len())?;
            bytes.extend([word, b"\r\n"].into_iter().flatten());
        }
    }
    connection.get_mut().write_all(&bytes)?;
    for _ in commands {
        parts.clear();
        read(connection, &mut parts)?;
    }
    Ok(parts)
}

impl Redis {
    /// The hash `name` at `redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`. Connects when it is
    /// first asked.
    ///
    /// # Errors
    /// If that is no such URL.
    pub fn new(url: &str, name: &str) -> Result<Self, &'static str> {
        const FORM: &str = "redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] is expected";
        let rest = url.strip_prefix("redis://").ok_or(FORM)?;
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (host, database) = rest.split_once('/').unwrap_or((rest, ""));
        let mut greeting = Vec::new();
        if !login.is_empty() {
            let (user, password) = login.split_once(':').ok_or(FORM)?;
            let words = ["AUTH", user, password].map(str::to_owned).into_iter();
            greeting.push(words.filter(|word| !word.is_empty()).collect());
        }
        if !database.is_empty() {
            let number: u16 = database.parse().map_err(|_| FORM)?;
            greeting.push(vec!["SELECT".to_owned(), number.to_string()]);
        }
        let address = match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            Some((_, port)) if port.parse::<u16>().is_ok() => host.to_owned(),
            None if !host.is_empty() => format!("{host}:6379"),
            _ => return Err(FORM),
        };
        Ok(Self {
            address,
            greeting,
            name: name.to_owned(),
            connection: None,
        })
    }

    fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        let mut stream = Err(other("its name leads nowhere"));
        for address in self.address.to_socket_addrs()? {
            stream = stream.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
        }
        let stream = stream?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut connection = BufReader::new(stream);
        ask(&mut connection, &self.greeting)?;
        Ok(connection)
    }

    /// A connection on which anything has gone wrong is not used again.
    fn ask(&mut self, commands: &[Vec<&[u8]>]) -> io::Result<Vec<Vec<u8>>> {
        let mut connection = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        let reply = ask(&mut connection, commands)?;
        self.connection = Some(connection);
        Ok(reply)
    }
}

/// A field that is no record: while it is there, Redis has not dropped the hash.
const WHOLE: &[u8] = b"whole";

impl Store for Redis {
    fn list(&mut self) -> io::Result<Vec<(Key, Vec<u8>)>> {
        let (name, mut cursor, mut all) = (self.name.clone(), b"0".to_vec(), Vec::new());
        loop {
            let scan = vec![b"HSCAN", name.as_bytes(), &cursor, b"COUNT", b"1000"];
            let mut parts = self.ask(&[scan])?.into_iter();
            cursor = parts.next().ok_or_else(|| other("Redis names no cursor"))?;
            while let Some((key, record)) = parts.next().zip(parts.next()) {
                all.extend(Key::try_from(key).ok().map(|key| (key, record)));
            }
            if cursor == b"0" {
                return Ok(all);
            }
        }
    }

    fn write(&mut self, changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()> {
        let (name, seconds) = (self.name.clone(), EXPIRY.as_secs().to_string());
        let name = name.as_bytes();
        let mut commands: Vec<Vec<&[u8]>> = Vec::new();
        for (key, record) in changes {
            commands.push(match record {
                Some(record) => vec![b"HSET", name, key, record],
                None => vec![b"HDEL", name, key],
            });
        }
        commands.push(vec![b"EXPIRE", name, seconds.as_bytes()]);
        commands.push(vec![b"HEXISTS", name, WHOLE]);
        let is_whole = self.ask(&commands)? == [b"1"];
        let lost = || other("Redis has dropped the records");
        is_whole.then_some(()).ok_or_else(lost)
    }

    fn clear(&mut self) -> io::Result<()> {
        let name = self.name.clone();
        let name = name.as_bytes();
        self.ask(&[vec![b"DEL", name], vec![b"HSET", name, WHOLE, b""]])
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_redis_cli_reads_them() {
        let read =
            |url| Redis::new(url, "n").map(|one| (one.address, one.greeting.concat().join(" ")));
        for (url, address, greeting) in [
            ("redis://db", "db:6379", ""),
            ("redis://[::1]/2", "[::1]:6379", "SELECT 2"),
            ("redis://:p@ss@db:7", "db:7", "AUTH p@ss"),
            ("redis://me:p/w@[::1]:7/", "[::1]:7", "AUTH me p/w"),
        ] {
            assert_eq!(read(url), Ok((address.into(), greeting.into())));
        }
        for url in [
            "db",
            "rediss://db",
            "redis://",
            "redis://db:x",
            "redis://db/x",
        ] {
            assert!(read(url).is_err(), "{url}");
        }
    }
}
