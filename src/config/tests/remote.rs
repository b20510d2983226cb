//! Tests of the `[app.NAME]` tables.

use super::load_file as load;

#[test]
fn invalid_settings_are_reported() {
    for (text, expected) in [
        ("[app.b2bua]", "built-in application"),
        ("[app.kind]", "expected a string"),
        ("[app.'a b']", "invalid application name"),
        ("[app.a]\nurl = 'http://10.0.0.1/'", "allow_plain"),
        ("[app.a]\ncdr = 'https://169.254.169.254/'", "link-local"),
        ("[app.a]\nfallback = [{ hangop = {} }]", "hangop"),
        ("[app.a]\ndial_to = ['(']", "invalid regular expression"),
        ("[app.a]\nstream = 'wss://a/'", "add a [[media]]"),
        ("[app.a]\nstream = 'https://a/'", "ws:// or wss://"),
        (
            "[app.a]\nstream = 'ws://a/'",
            "use wss://, or set allow_plain",
        ),
        (
            "[app.a]\nstream_parameters = { a = [] }",
            "expected a string",
        ),
        ("[app.a]\nstream_parameters.callring_a = 1", "reserved"),
        ("[app.a]\non_disconnect = 'stop'", "resume_once"),
        ("[app.a]\nconference = 'sales'", "expected a table"),
        ("[app.a]\nconference = {}", "add a [[media]]"),
        ("[app.a]\npin = '1'", "needs `conference`"),
        ("[app.a]\nmax_asked = 0", "out of range"),
        ("[app.menu]\n[[route]]\napp = 'meno'", "mean \"menu\""),
        ("[api]\nlisten = '10.0.0.1:8443'", "[api] needs tls"),
    ] {
        let error = load(text).expect_err(text);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn invalid_twiml_settings_are_reported() {
    for (text, expected) in [
        ("[app.a]\nstorage = '/tmp'", "needs `twiml_url`"),
        ("[app.a]\ntwiml_url = 'http://a/'", "allow_plain"),
        (
            "[app.a]\ntwiml_url = 'https://a/'\naccount_sid = 'AC1'",
            "32 hexadecimal",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\non_takeover = 'x'",
            "\"repeat\"",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\nstorage = '/tmp'",
            "need `public_url`",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\npublic_url = 'https://a/'\nstorage = 'https://a/'",
            "HOST/BUCKET",
        ),
        ("[app.a]\nrefer_from = 'pbx'", "name of a [[peer]]"),
        (
            "[app.a]\ntwiml_url = 'https://a/'\nrefer_from = 'pbx'",
            "name of a [[peer]]",
        ),
        ("[app.a]\ncountry_code = '49'", "needs `twiml_url`"),
        (
            "[app.a]\ntwiml_url = 'https://a/'\ncountry_code = 'DE'",
            "1 to 3 digits",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\nnational_prefix = '0'",
            "needs `country_code`",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\nnumber = [{}]",
            "expected a `phone_number`",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\nnumber = [{ phone_number = '+1 2' }, { phone_number = '12' }]",
            "has this number already",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\nupstream_url = 'https://b'",
            "`secret_file`",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\nupstream_url = 'https://b/c'",
            "without a path",
        ),
        (
            "[app.a]\ntwiml_url = 'https://a/'\ncors_origins = 'b.example'",
            "expected an origin",
        ),
    ] {
        let error = load(text).expect_err(text);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn only_twiml_urls_may_have_a_password_and_no_error_shows_it() {
    load("[app.a]\ntwiml_url = 'https://u:hunter2@a/'").unwrap();
    for setting in [
        "url = 'https://u:hunter2@a/'",
        "twiml_url = 'http://u:hunter2@a/'",
        "twiml_url = 'https://u:hunter2/x@a/'",
    ] {
        let error = load(&format!("[app.a]\n{setting}")).expect_err(setting);
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn docs_example_loads_unchanged() {
    let example = |page: &str| {
        let (_, block) = page.split_once("```toml\n").unwrap();
        load(block.split_once("```").unwrap().0).unwrap()
    };
    assert!(
        example(include_str!("../../../docs/twiml.md")).app.remotes[0]
            .twiml
            .is_some()
    );
    let config = example(include_str!("../../../docs/api.md"));
    assert!(config.node(None).unwrap().apps.named("menu").is_some());
}

#[test]
fn pin_of_a_webhook_application_is_reported_as_ignored() {
    let warns = |url: &str| {
        let room = "conference = {}\npin = '4711'";
        let media = "[[media]]\nng = '127.0.0.1:2223'\nng_tcp = '127.0.0.1:2224'";
        let config = load(&format!("[app.a]\n{url}\n{room}\n{media}")).unwrap();
        config.warnings.concat().contains("asks for no PIN")
    };
    assert!(warns("url = ['http://127.0.0.1/']"));
    assert!(!warns(""));
}

#[test]
fn dial_to_that_allows_any_host_is_a_warning_and_is_not_in_the_manual() {
    let warns = |line: &str| {
        let config = load(&format!("[app.a]\n{line}")).unwrap();
        config.warnings.concat().contains("allows any host")
    };
    assert!(warns(r"dial_to = ['^registered:', '^sip:\+49']"));

    for page in [
        include_str!("../../../docs/twiml.md"),
        include_str!("../../../docs/api.md"),
        &super::example::full(),
    ] {
        for line in page.lines().filter(|line| line.starts_with("dial_to")) {
            assert!(!warns(line), "{line}");
        }
    }
}
