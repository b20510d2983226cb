//! The settings of outgoing HTTP requests: the `[[http]]` tables and the proxy variables.

use std::fmt;
use std::path::{Path, PathBuf};

use callring_runtime::config_reader::keys::{GivenValues, Key, Reload, Text, declare_keys};
use callring_runtime::config_reader::{Sourced, Validator};
use callring_runtime::http::{HttpSettings, ProxyRule, Url, UrlSettings, tls_config_trusting};
use callring_runtime::pki;
use callring_runtime::util::text_file::{PEM_MAX, read_bytes};

/// The maximum number of tables. Each request is compared with all of them.
const TABLES_MAX: usize = 256;
/// The size limit of an Authorization header, which is that of common servers.
const AUTHORIZATION_BYTES_MAX: usize = 8_192;

/// The variables that curl reads for each purpose, in its order of precedence. It ignores
/// `HTTP_PROXY`, which a CGI server would set from a request's `Proxy` header.
const HTTP_PROXY: &[&str] = &["http_proxy"];
const HTTPS_PROXY: &[&str] = &["https_proxy", "HTTPS_PROXY"];
const NO_PROXY: &[&str] = &["no_proxy", "NO_PROXY"];

declare_keys! {
    pub table "http" with reload(Reload::Always), listed_as_written();

    /// The start of the URLs that the table applies to: scheme, host, port and whole path segments.
    /// If several tables match, the longest one that has a key supplies it. Required.
    const URL: Key<Text> = Key::text("url", None).example(r#""https://billing.example.com/""#);

    /// A file (mode 0600) with the value of the Authorization header, such as `Bearer TOKEN`.
    /// Default: none.
    const AUTHORIZATION_FILE: Key<Text> =
        Key::text("authorization_file", None).example(r#""/etc/callring/billing.authorization""#);

    /// A PEM file of the CAs to trust. Default: `ca` of the application, or else the system's CAs.
    const CA: Key<Text> = Key::text("ca", None).example(r#""/etc/callring/billing-ca.pem""#);
}

/// Returns whether an environment variable configures proxies.
pub fn is_proxy_variable(name: &str) -> bool {
    [HTTP_PROXY, HTTPS_PROXY, NO_PROXY]
        .iter()
        .any(|names| names.contains(&name))
}

/// The settings of outgoing HTTP requests, validated. Their files have not been read.
#[derive(Clone, Default)]
pub struct HttpConfig {
    tables: Vec<UrlConfig>,
    /// The proxy variables that are set, with their values.
    variables: Vec<(String, String)>,
}

/// One `[[http]]`, validated.
#[derive(Clone, Debug)]
struct UrlConfig {
    url: Url,
    authorization_file: Option<PathBuf>,
    ca: Option<PathBuf>,
}

impl UrlConfig {
    fn validate(
        check: &mut Validator,
        table: &Sourced<GivenValues>,
        earlier: &[Self],
    ) -> Option<Self> {
        let authorization_file = AUTHORIZATION_FILE.path(table);
        let ca = CA.given(table);
        let Some(given) = URL.given(table) else {
            let text = "`url` is missing, e.g. url = \"https://billing.example.com/\"";
            check.error(table, text);
            return None;
        };

        let url = Url::of_websocket(&given.value).unwrap_or_else(|| given.value.parse());
        let url = url.map_err(|reason| check.error(given, reason)).ok()?;

        let is_same = |other: &Self| url.starts_with(&other.url) && other.url.starts_with(&url);
        if given.value.contains(['?', '#']) {
            check.error(given, "expected the start of a URL, without a query");
        } else if earlier.iter().any(is_same) {
            check.error(given, format!("another [[http]] is already for {url}"));
        } else if earlier.len() == TABLES_MAX {
            let text = format!("too many [[http]] tables; the limit is {TABLES_MAX}");
            check.error(given, text);
        } else if authorization_file.is_none() && ca.is_none() {
            check.warn(given, "has no effect without `authorization_file` or `ca`");
        }

        if let Some(ca) = ca
            && !url.is_secure()
        {
            check.error(ca, "applies only to an https:// URL");
        }
        if authorization_file.is_some() && !url.is_secure() && url.allowed(false).is_err() {
            let text = "the Authorization header is sent unencrypted; use https://";
            check.warn(given, text);
        }

        Some(Self {
            url,
            authorization_file,
            ca: CA.path(table),
        })
    }
}

impl HttpConfig {
    /// Validates the tables and the proxy `variables`.
    pub fn validate(
        check: &mut Validator,
        tables: &[Sourced<GivenValues>],
        variables: &[(String, String)],
    ) -> Self {
        let mut config = Self {
            tables: Vec::new(),
            variables: variables.to_vec(),
        };
        for table in tables {
            let table = UrlConfig::validate(check, table, &config.tables);
            config.tables.extend(table);
        }

        // The variable may be meant for other programs, so the node still starts.
        for rule in [HTTP_PROXY, HTTPS_PROXY].map(|names| config.proxy_rule(names)) {
            let error = rule.as_ref().and_then(ProxyRule::error);
            let warning = error.map(|error| format!("{error}; requests that need it will fail"));
            check.warnings.extend(warning);
        }

        config
    }

    fn variable(&self, names: &[&str]) -> Option<&(String, String)> {
        let find = |name: &&str| self.variables.iter().find(|(known, _)| known == name);
        names.iter().find_map(find)
    }

    fn proxy_rule(&self, names: &[&str]) -> Option<ProxyRule> {
        let (name, url) = self.variable(names)?;
        let exempt = self.variable(NO_PROXY).map_or("", |(_, value)| value);
        ProxyRule::new(name, url, exempt)
    }

    /// Returns the files that [`HttpConfig::load`] reads.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.tables
            .iter()
            .flat_map(|table| table.authorization_file.iter().chain(&table.ca))
    }

    /// Reads the files. Fails at the first that is missing, malformed or, if it is a secret,
    /// accessible to other users.
    pub fn load(&self) -> Result<HttpSettings, String> {
        let read_ca = |path: &Path| {
            let config = tls_config_trusting(&read_bytes(path, PEM_MAX)?);
            config.map_err(|reason| format!("{}: {reason}", path.display()))
        };
        let load = |table: &UrlConfig| -> Result<UrlSettings, String> {
            let authorization = table.authorization_file.as_deref();
            Ok(UrlSettings {
                prefix: table.url.clone(),
                authorization: authorization.map(read_authorization).transpose()?,
                tls: table.ca.as_deref().map(read_ca).transpose()?,
            })
        };

        Ok(HttpSettings {
            http_proxy: self.proxy_rule(HTTP_PROXY),
            https_proxy: self.proxy_rule(HTTPS_PROXY),
            urls: self.tables.iter().map(load).collect::<Result<_, _>>()?,
        })
    }
}

/// Omits the variables, which may contain a password.
impl fmt::Debug for HttpConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.tables).finish()
    }
}

fn read_authorization(path: &Path) -> Result<String, String> {
    let text = pki::secret(path).map_err(|error| error.to_string())?;
    let value = parse_authorization(&text).map(str::to_owned);
    value.map_err(|reason| format!("{}: {reason}", path.display()))
}

/// Returns the header's value. The text may also have the header's name, as a file for curl does.
fn parse_authorization(text: &str) -> Result<&str, String> {
    let value = match text.split_once(':') {
        Some((name, value)) if name.trim().eq_ignore_ascii_case("authorization") => value.trim(),
        _ => text.trim(),
    };

    let reason = if value.is_empty() {
        "is empty".to_owned()
    } else if value.contains('\n') {
        "has several lines".to_owned()
    } else if value.len() > AUTHORIZATION_BYTES_MAX {
        format!("is longer than {AUTHORIZATION_BYTES_MAX} bytes")
    } else if !value.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        "has a character that is not printable ASCII".to_owned()
    } else {
        return Ok(value);
    };

    Err(format!(
        "{reason}; expected the value of an Authorization header, such as `Bearer TOKEN`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authorization_is_one_line_and_errors_do_not_quote_it() {
        for text in [
            "Basic YTpi",
            " Basic YTpi \n\n",
            "authorization: Basic YTpi",
        ] {
            assert_eq!(parse_authorization(text), Ok("Basic YTpi"));
        }
        let long = "YTpi".repeat(3_000);
        for text in ["\n", "Basic\nYTpi", "Basic\u{a0}YTpi", &long] {
            let error = parse_authorization(text).unwrap_err();
            assert!(error.contains("Bearer TOKEN") && !error.contains("YTpi"));
        }
    }
}
