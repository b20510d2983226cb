//! The URIs and credentials of a test call, and the resolution of its next hop.

use callring_proto::base::flow::Transport;
use callring_proto::sip::Uri;
use callring_proto::sip::digest::Login;
use callring_proto::sip::resolve::{SupportedTransports, Target};
use callring_proto::sip::uri::{Scheme, USER_UNRESERVED, escape};
use callring_runtime::dns::{self, Dns};
use callring_runtime::util::text_file::{self, SECRET_MAX};
use callring_test_ua::Invitation;

use super::args::TestCallArgs;
use crate::config::Env;
use crate::sdp::Media;
use crate::tools::ToolError;

/// With this limit, every request fits into a datagram.
const VALUE_BYTES_MAX: usize = 1_024;
const TRANSPORTS: [Transport; 2] = [Transport::Udp, Transport::Tcp];

/// Checks the URIs and reads the password. The media is set later, when a socket is open.
pub(super) fn invitation(args: &TestCallArgs, env: &Env) -> Result<Invitation, ToolError> {
    let uri = sip_uri("the URI", &args.uri)?;
    let login = login(args, env)?;

    let from = args.from.clone().unwrap_or_else(|| {
        let user = args.user.as_deref().unwrap_or("test-call");
        let (user, host) = user.split_once('@').unwrap_or((user, uri.host.as_str()));
        format!("sip:{}@{host}", escape(user, USER_UNRESERVED))
    });
    sip_uri("the From URI", &from)?;

    Ok(Invitation {
        uri: args.uri.clone(),
        from,
        proxy: args.proxy.as_deref().map(proxy_uri).transpose()?,
        login,
        media: Media::silent(),
    })
}

/// Parses a URI that a test call can use. The error omits the text, which may contain a password.
fn sip_uri<'a>(name: &str, text: &'a str) -> Result<Uri<'a>, ToolError> {
    let invalid = |problem| ToolError(format!("{name} {problem}"));
    let uri = Uri::parse(text)
        .ok()
        .filter(Uri::is_sip)
        .ok_or_else(|| invalid("is not a SIP URI such as sip:menu@example.com"))?;

    let requested = uri.param("transport").unwrap_or("udp");
    let is_requested = |transport: &Transport| transport.uri_name().eq_ignore_ascii_case(requested);
    if uri.scheme != Scheme::Sip || !TRANSPORTS.iter().any(is_requested) {
        Err(invalid("needs an unsupported transport; use UDP or TCP"))
    } else if uri.password.is_some() {
        Err(invalid(
            "contains a password; use --user and --password-file",
        ))
    } else if uri.has_headers() {
        Err(invalid("must not contain headers"))
    } else if text.len() > VALUE_BYTES_MAX {
        Err(invalid("is too long"))
    } else {
        Ok(uri)
    }
}

fn proxy_uri(text: &str) -> Result<String, ToolError> {
    let mut uri = text.to_owned();
    if !text.starts_with("sip:") && !text.starts_with("sips:") {
        uri.insert_str(0, "sip:");
    }
    if !sip_uri("--proxy", &uri)?.is_loose() {
        uri += ";lr";
    }
    Ok(uri)
}

fn login(args: &TestCallArgs, env: &Env) -> Result<Option<Login>, ToolError> {
    let Some(user) = &args.user else {
        return Ok(None);
    };
    if user.len() > VALUE_BYTES_MAX {
        return Err(ToolError("--user is too long".into()));
    }

    let password = match &args.password_file {
        Some(file) => text_file::read(file, SECRET_MAX)?,
        None => env.get("CALLRING_SIP_PASSWORD").unwrap_or("").to_owned(),
    };
    match password.trim() {
        "" => Err(ToolError(
            "--user needs a password in --password-file or CALLRING_SIP_PASSWORD".into(),
        )),
        password => Ok(Some(Login::new(user, password)?)),
    }
}

/// Returns the UDP and TCP targets of a URI in the order of RFC 3263.
pub(super) fn resolve(uri: &str) -> Result<Vec<Target>, ToolError> {
    let supported = SupportedTransports {
        transports: TRANSPORTS.to_vec(),
        ipv4: true,
        ipv6: true,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    let targets = runtime
        .block_on(dns::resolve_uri(
            &Dns::of_machine(),
            &Uri::parse(uri)?,
            &supported,
        ))?
        .map_err(|error| ToolError(format!("cannot resolve {uri}: {error}")))?;
    Ok(targets.found().iter().map(|found| found.target).collect())
}
