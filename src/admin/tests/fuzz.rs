//! Fuzzes the real routes with seeded mutations of valid requests. A normal run sends a few
//! thousand. `CALLRING_FUZZ_SECONDS` sets a duration instead, and `CALLRING_FUZZ_SEED` the first
//! seed.

use std::time::{Duration, Instant};

use axum::body::to_bytes;
use axum::http::{HeaderName, HeaderValue, Method, Uri};
use serde_json::Value;
use tower::ServiceExt as _;

use super::super::service::fake::key;
use super::*;

/// The number of requests in a normal run.
const RUNS: u64 = 4_000;
/// Regression seeds: a path that is not UTF-8 must get a JSON error, and a signal with an
/// out-of-range number must not reach a call.
const REGRESSION_SEEDS: [u64; 2] = [1_010_566, 1_027_846];
/// Longer than any response takes. Waiting for unresponsive members uses only virtual time.
const SLOW: Duration = Duration::from_secs(5);

const PATHS: [&str; 16] = [
    "/healthz",
    "/readyz",
    "/metrics",
    "/v1/status",
    "/v1/members",
    "/v1/drain",
    "/v1/undrain",
    "/v1/leave",
    "/v1/safe-to-stop",
    "/v1/ring",
    "/v1/ring?key=KEY",
    "/v1/calls",
    "/v1/calls?limit=10&state=early&owner=a&from=sip%3Aalice&to=b",
    "/v1/calls/KEY",
    "/v1/calls/KEY/hangup",
    "/v1/calls/KEY/signal",
];
const HEADERS: [(&str, &str); 10] = [
    ("host", "10.0.0.1:8060"),
    ("host", "[2001:db8::1]:8060"),
    ("host", "sip-1"),
    ("authorization", "Bearer all-0123456789abcdef"),
    ("authorization", "Bearer read-0123456789abcdef"),
    ("content-type", "application/json; charset=utf-8"),
    ("x-callring", "1"),
    ("origin", "http://10.0.0.1:8060"),
    ("sec-fetch-site", "same-origin"),
    ("content-length", "18446744073709551616"),
];
const BODIES: [&str; 5] = [
    "{}",
    "{\"hangup\":{}}",
    "[1,[2,{\"a\":\"\\u0000\\ud83d\\ude00\"}],-1e999]",
    "\"text\"",
    "null",
];
/// Fragments that tend to break parsers.
const PIECES: [&[u8]; 20] = [
    b"%",
    b"%00",
    b"%0d%0a",
    b"%ff",
    b"%u0041",
    b"&",
    b"=",
    b"?",
    b"/",
    b"//",
    b"..",
    b"[",
    b"]",
    b":",
    b"@",
    b"\"",
    b"\\u",
    b"[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[",
    b"\xc3\xa4",
    b"99999999999999999999",
];

/// Returns `text` with up to three random mutations.
fn mutate(text: &str, rng: &mut Rng) -> Vec<u8> {
    let mut bytes = text.as_bytes().to_vec();
    for _ in 0..draw(rng, 4) {
        let at = draw(rng, bytes.len() + 1);
        match draw(rng, 5) {
            0 => {
                bytes.truncate(at);
            }
            1 if at < bytes.len() => {
                bytes[at] = u8::try_from(draw(rng, 256)).unwrap();
            }
            2 => {
                let again: Vec<u8> = bytes[at..].repeat(1 + draw(rng, 3));
                bytes.extend(again);
            }
            3 if at < bytes.len() => {
                bytes.remove(at);
            }
            _ => {
                let piece = PIECES[draw(rng, PIECES.len())].repeat(1 + draw(rng, 8));
                bytes.splice(at..at, piece);
            }
        }
    }
    bytes
}

/// SplitMix64 (Steele, Lea, Flood 2014). The seed determines a whole run.
struct Rng(u64);

fn draw(rng: &mut Rng, below: usize) -> usize {
    rng.0 = rng.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (rng.0 ^ (rng.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    usize::try_from((mixed ^ (mixed >> 31)) % below as u64).unwrap()
}

/// Generates a request as hyper would deliver it, or `None` if hyper would reject it.
fn random_request(rng: &mut Rng) -> Option<Request<Body>> {
    let path = PATHS[draw(rng, PATHS.len())].replace("KEY", &key(draw(rng, 3) as u64).to_string());
    let methods = [
        Method::GET,
        Method::POST,
        Method::POST,
        Method::HEAD,
        Method::OPTIONS,
    ];
    let body = BODIES[draw(rng, BODIES.len())];
    let mut request = Request::new(Body::from(mutate(body, rng)));
    *request.method_mut() = methods[draw(rng, methods.len())].clone();
    *request.uri_mut() = Uri::try_from(mutate(&path, rng)).ok()?;
    for (name, value) in HEADERS {
        // Most requests must pass authorisation, or the handlers go untested.
        let value = match draw(rng, 12) {
            0 => mutate(value, rng),
            1 if name != "host" => continue,
            _ if matches!(name, "origin" | "sec-fetch-site") && draw(rng, 2) == 0 => continue,
            _ => value.as_bytes().to_vec(),
        };
        let value = HeaderValue::from_bytes(&value).ok()?;
        let name = HeaderName::from_static(name);
        if draw(rng, 20) == 0 {
            request.headers_mut().append(name, value);
        } else {
            request.headers_mut().insert(name, value);
        }
    }
    Some(request)
}

/// Sends and checks the request for `seed`. Returns false if the seed yields no request.
async fn run_seed(seed: u64) -> bool {
    // Spread the seeds, or neighbouring runs would draw the same sequence, shifted by one.
    let Some(request) = random_request(&mut Rng(seed << 24)) else {
        return false;
    };
    let label = format!("seed {seed}: {request:?}");
    let path = request.uri().path().to_owned();
    let begun = Instant::now();
    let task = tokio::spawn(app(Access::new("sip-1", tokens())).oneshot(request));
    let response = task
        .await
        .unwrap_or_else(|error| panic!("{label}: {error}"));
    let (parts, body) = response.unwrap().into_parts();
    let status = parts.status.as_u16();
    let known = [200, 400, 401, 403, 404, 405, 409, 413, 503];
    assert!(known.contains(&status), "{label}: {status}");
    let body = to_bytes(body, usize::MAX).await.unwrap();
    if !body.is_empty() && !matches!(&*path, "/" | "/healthz" | "/readyz" | "/metrics") {
        let json: Value = serde_json::from_slice(&body)
            .unwrap_or_else(|error| panic!("{label}: {status} {error}: {body:?}"));
        let explained = json.get("error").is_some_and(Value::is_string);
        assert_eq!(explained, status != 200, "{label}: {status} {json}");
    }
    assert!(begun.elapsed() < SLOW, "{label}: {:?}", begun.elapsed());
    true
}

/// No request causes a panic or a delay, and every error response is JSON with a reason.
#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "a test reads its parameters")]
async fn mutated_requests_get_valid_responses() {
    let number = |name| {
        std::env::var(name)
            .ok()
            .and_then(|text| text.parse::<u64>().ok())
    };
    let first = number("CALLRING_FUZZ_SEED").unwrap_or_default();
    for seed in REGRESSION_SEEDS {
        assert!(run_seed(seed).await, "{seed} is a request");
    }
    let begun = Instant::now();
    let seconds = number("CALLRING_FUZZ_SECONDS").map(Duration::from_secs);
    let (mut runs, mut sent) = (0, 0_u64);
    while seconds.map_or(runs < RUNS, |seconds| begun.elapsed() < seconds) {
        sent += u64::from(run_seed(first + runs).await);
        runs += 1;
    }
    assert!(sent > runs / 4, "{sent} of {runs} were requests");
    if seconds.is_some() {
        // Only a timed run reports its progress.
        let _ = std::io::Write::write_all(
            &mut std::io::stderr(),
            format!("{sent} requests, seeds {first} to {}\n", first + runs).as_bytes(),
        );
    }
}
