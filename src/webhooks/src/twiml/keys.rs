//! The keys of a TwiML application in `[app.NAME]`.

use callring_runtime::config_reader::keys::{
    Choice, Custom, Key, Reload, Sharing, Text, Texts, declare_keys,
};

/// The values of `on_takeover`, each with whether the request is repeated.
const REPEATS: [(&str, bool); 2] = [("repeat", true), ("fallback", false)];
/// The values of `twiml_method`, each with whether it is GET.
pub(super) const METHODS: [(&str, bool); 2] = [("POST", false), ("GET", true)];

declare_keys! {
    pub(crate) table "app.NAME" with reload(Reload::Rule), listed_as_written();

    /// In place of `url`: the first document of an application that was written for Twilio. See
    /// docs/twiml.md. Default: none.
    const TWIML_URL: Key<Text> = Key::text("twiml_url", None)
        .sharing(Sharing::Presence)
        .example(r#""https://shop.example.com/voice""#);

    /// The TwiML document that replaces one that has failed. Default: none.
    const TWIML_FALLBACK_URL: Key<Text> =
        Key::text("twiml_fallback_url", None).example(r#""https://shop.example.com/sorry""#);

    /// The URL that gets the end of each incoming call of that application. Default: none.
    const STATUS_CALLBACK: Key<Text> =
        Key::text("status_callback", None).example(r#""https://shop.example.com/status""#);

    /// The method for these three URLs: "POST" or "GET". Default: {default}.
    const TWIML_METHOD: Key<Choice<bool>> = Key::choice("twiml_method", &METHODS, "POST");

    // The `[[app.NAME.number]]` tables, whose keys `numbers` declares.
    const NUMBER: Key<Custom> = Key::custom("number");

    /// The country code by which its national numbers are converted to E.164. Default: none, so
    /// numbers stay as they are.
    const COUNTRY_CODE: Key<Text> = Key::text("country_code", None).example(r#""49""#);

    /// What precedes a national number there. Default: "" for the code 1, otherwise "0".
    const NATIONAL_PREFIX: Key<Text> = Key::text("national_prefix", None).example(r#""0""#);

    /// What precedes a country code there. Default: "011" for the code 1, otherwise "00".
    const INTERNATIONAL_PREFIX: Key<Text> =
        Key::text("international_prefix", None).example(r#""00""#);

    /// The application's account SID. Its auth token is in `secret_file`. Default: derived from its
    /// name.
    const ACCOUNT_SID: Key<Text> =
        Key::text("account_sid", None).shared().example(r#""AC0123456789abcdef0123456789abcdef""#);

    /// The URL at which it reaches an `[api]` listener. Default: that address, if it is on
    /// loopback.
    const PUBLIC_URL: Key<Text> =
        Key::text("public_url", None).example(r#""https://calls.example.com:8443""#);

    /// The server that gets its requests for the resources that callring lacks, such as Messages.
    /// See docs/twiml.md. Default: none.
    const UPSTREAM_URL: Key<Text> =
        Key::text("upstream_url", None).example(r#""https://api.twilio.com""#);

    /// What happens to a request that a call's previous owner may have sent: "repeat" or
    /// "fallback". Default: {default}.
    const ON_TAKEOVER: Key<Choice<bool>> = Key::choice("on_takeover", &REPEATS, "repeat");

    /// Where its recordings and ended calls are kept: a directory that all members share, or the
    /// URL of an S3-compatible bucket. Default: none.
    const STORAGE: Key<Text> = Key::text("storage", None)
        .sharing(Sharing::Presence)
        .example(r#""https://s3.example.com/bucket/shop""#);

    /// A file with the bucket's access key ID, secret key and optional session token. Default:
    /// none.
    const STORAGE_KEY_FILE: Key<Text> =
        Key::text("storage_key_file", None).example(r#""/etc/callring/shop.s3""#);

    /// The bucket's region. Default: the one in a host of AWS, otherwise "us-east-1".
    const STORAGE_REGION: Key<Text> = Key::text("storage_region", None).example(r#""us-east-1""#);

    /// The origins of the web pages that may use its REST API, or "*". Default: none.
    const CORS_ORIGINS: Key<Texts> =
        Key::texts("cors_origins").example(r#"["https://admin.example.com"]"#);
}
