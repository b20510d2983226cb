//! A bucket at a scripted server.

use std::collections::VecDeque;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Mutex};

use callring_runtime::http::chunks;
use callring_runtime::util::{locked, spawn};
use futures_util::{StreamExt as _, stream};
use rusty_s3::{Bucket, UrlStyle};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::upload::PART_BYTES;
use super::*;

const RESET: String = String::new();
const CREATED: &str =
    "<InitiateMultipartUploadResult><UploadId>u7</UploadId></InitiateMultipartUploadResult>";

fn response(status: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
}

fn ok(body: &str) -> String {
    response("200 OK", body)
}

fn failure(status: &str, code: &str) -> String {
    response(status, &format!("<Error><Code>{code}</Code></Error>"))
}

fn stored(etag: &str) -> String {
    response(&format!("200 OK\r\nETag: {etag}"), "")
}

fn page(keys: &[&str], token: Option<&str>) -> String {
    let entry = |key| format!("<Contents><Key>{key}</Key></Contents>");
    let mut content = String::from_iter(keys.iter().map(entry));
    content.extend(
        token.map(|token| format!("<NextContinuationToken>{token}</NextContinuationToken>")),
    );
    ok(&format!("<ListBucketResult>{content}</ListBucketResult>"))
}

struct Request {
    head: String,
    body: Vec<u8>,
}

impl Request {
    fn is(&self, method: &str, part: &str) -> bool {
        self.head.starts_with(method) && self.head.contains(part)
    }
}

struct Server {
    bucket: Arc<S3>,
    requests: UnboundedReceiver<Request>,
    /// The responses that have not been requested yet.
    script: Arc<Mutex<VecDeque<String>>>,
}

impl Server {
    /// Starts a server that sends these responses in turn, each on a connection of its own.
    async fn start(script: &[String]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let script = Arc::new(Mutex::new(VecDeque::from(script.to_vec())));
        let (sender, requests) = unbounded_channel();

        let responses = script.clone();
        spawn(async move {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
                let length = head
                    .lines()
                    .find_map(|line| line.strip_prefix("content-length: "));
                let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
                stream.read_exact(&mut body).await.unwrap();

                sender.send(Request { head, body }).unwrap();
                let response = locked(&responses).pop_front().unwrap();
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });

        let key_file = std::env::temp_dir().join(format!(
            "callring-s3-{}-{}",
            std::process::id(),
            address.port()
        ));
        std::fs::write(&key_file, "id secret").unwrap();
        std::fs::set_permissions(&key_file, std::fs::Permissions::from_mode(0o600)).unwrap();
        let endpoint = format!("http://{address}").parse().unwrap();
        let location = Location {
            bucket: Bucket::new(endpoint, UrlStyle::Path, "calls", "here").unwrap(),
            prefix: String::new(),
        };
        let config = BucketConfig {
            locations: vec![location],
            key_file,
        };
        let bucket = Arc::new(S3::new(&config, Client::new(false)).unwrap());
        Self {
            bucket,
            requests,
            script,
        }
    }

    /// Returns the requests, after it has checked that all responses were requested.
    fn finish(&mut self) -> Vec<Request> {
        assert_eq!(locked(&self.script).len(), 0);
        std::iter::from_fn(|| self.requests.try_recv().ok()).collect()
    }

    /// Uploads one byte more than a part holds, in chunks that straddle the end of that part.
    async fn upload_two_parts(&self) -> Result<()> {
        let chunks = [vec![1; PART_BYTES - 1], vec![2, 3]].map(|chunk| Ok(chunk.into()));
        let length = PART_BYTES as u64 + 1;
        self.bucket
            .upload("a", length, stream::iter(chunks).boxed())
            .await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.bucket.config.key_file);
    }
}

#[tokio::test]
async fn each_operation_survives_a_transient_failure() {
    let failures = [
        failure("503 Slow Down", "SlowDown"),
        failure("500 Internal Server Error", "InternalError"),
        failure("429 Too Many Requests", ""),
        RESET,
    ];
    for failure in failures {
        let successes = [
            ok(""),
            ok(""),
            ok("abc"),
            ok("abc"),
            ok("abc"),
            page(&["d/a"], None),
            ok(""),
        ];
        let script = successes.map(|success| [failure.clone(), success]);
        let mut server = Server::start(script.as_flattened()).await;
        let bucket = &server.bucket;

        bucket.put("a", "abc".into()).await.unwrap();
        bucket.upload("a", 3, chunks::of("abc")).await.unwrap();
        assert_eq!(bucket.get("a").await.unwrap().unwrap(), "abc");
        assert_eq!(bucket.length("a").await.unwrap(), Some(3));
        let download = bucket.download("a", 1..3).await.unwrap();
        assert_eq!(chunks::collect(download, 9).await.unwrap(), "bc");
        assert_eq!(bucket.list("d", "", 9).await.unwrap().keys, ["d/a"]);
        bucket.delete("a").await.unwrap();
        assert!(server.finish()[..4].iter().all(|put| put.body == b"abc"));
    }
}

#[tokio::test]
async fn download_resumes_where_its_connection_broke() {
    let broken = ok("abcdef").replace("abcdef", "abcd");
    let mut server = Server::start(&[broken, response("206 Partial Content", "ef")]).await;

    let download = server.bucket.download("a", 1..6).await.unwrap();
    assert_eq!(chunks::collect(download, 9).await.unwrap(), "bcdef");
    assert!(server.finish()[1].is("GET", "range: bytes=4-5"));
}

#[tokio::test]
async fn listing_follows_its_tokens_across_empty_and_short_pages() {
    let script = [
        page(&[], Some("t1")),
        page(&["d/b"], Some("t2")),
        page(&["d/c"], None),
    ];
    let mut server = Server::start(&script).await;
    let listed = server.bucket.list("d", "d/a", 9).await.unwrap();
    assert_eq!(listed.keys, ["d/b", "d/c"]);
    assert!(!listed.has_more);
    assert!(server.finish()[2].is("GET", "continuation-token=t2"));

    let server = Server::start(&[page(&[], Some("t")), page(&[], Some("t"))]).await;
    let error = server.bucket.list("d", "", 9).await.unwrap_err();
    assert!(error.0.ends_with("repeats its continuation token"));
}

#[tokio::test]
async fn large_object_is_uploaded_in_parts_and_only_a_failed_part_is_repeated() {
    let late_error = failure("200 OK", "InternalError");
    let script = [
        ok(CREATED),
        stored("e1"),
        RESET,
        stored("e2"),
        late_error,
        ok(""),
    ];
    let mut server = Server::start(&script).await;
    server.upload_two_parts().await.unwrap();

    let requests = server.finish();
    assert!(requests[0].is("POST", "uploads"));
    assert!(requests[1].is("PUT", "partNumber=1&uploadId=u7"));
    assert_eq!(requests[1].body[PART_BYTES - 2..], [1, 2]);
    for repeated in &requests[2..4] {
        assert!(repeated.is("PUT", "partNumber=2&") && repeated.body == [3]);
    }
    let completion = String::from_utf8_lossy(&requests[5].body);
    assert!(completion.contains("<ETag>e2</ETag><PartNumber>2</PartNumber>"));
}

#[tokio::test]
async fn upload_is_complete_although_the_response_to_its_completion_is_lost() {
    let object = format!(
        "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n",
        PART_BYTES + 1
    );
    let unknown = failure("404 Not Found", "NoSuchUpload");
    let script = [
        ok(CREATED),
        stored("e1"),
        stored("e2"),
        RESET,
        unknown,
        object,
    ];
    Server::start(&script)
        .await
        .upload_two_parts()
        .await
        .unwrap();
}

#[tokio::test]
async fn failed_upload_is_aborted() {
    let denied = failure("403 Forbidden", "AccessDenied");
    let mut server = Server::start(&[ok(CREATED), denied, ok("")]).await;
    let error = server.upload_two_parts().await.unwrap_err();
    assert!(error.0.ends_with("AccessDenied"), "{error}");

    for (method, part) in [
        ("POST", "uploads"),
        ("PUT", "partNumber=1"),
        ("DELETE", "uploadId=u7"),
    ] {
        assert!(server.requests.recv().await.unwrap().is(method, part));
    }
}

#[test]
fn key_file_may_have_a_session_token() {
    let token = |text| parse_credentials(text).map(|key| key.token().map(str::to_owned));
    assert_eq!(token("id secret\n"), Some(None));
    assert_eq!(token("id\r\nsecret\r\na/b=\r\n"), Some(Some("a/b=".into())));
    assert_eq!((token("id"), token("a b c d")), (None, None));
}

#[test]
fn listing_is_read_in_any_namespace_and_nothing_else_is() {
    for namespace in ["", " xmlns='http://doc.s3.amazonaws.com/2006-03-01'"] {
        let body = format!(
            "<?xml version='1.0'?><ListBucketResult{namespace}><Name>b</Name>\
                 <Contents><Key>a/b</Key></Contents></ListBucketResult>"
        );
        let listing = parse_listing(body.as_bytes()).unwrap();
        assert_eq!(listing.contents[0].key, "a/b");
    }
    for body in ["", "<ListAllMyBucketsResult></ListAllMyBucketsResult>"] {
        assert!(parse_listing(body.as_bytes()).is_none());
    }
}
