//! Tests of the `[[media]]` tables.

use super::load_file as load;

const MEDIA: &str = "[[media]]\nng = \"10.0.0.5:2223\"\nng_tcp = \"10.0.0.5:2224\"\n";

fn named(host: &str) -> String {
    MEDIA.replace("10.0.0.5", host)
}

#[test]
fn engines_are_named_by_their_host_names() {
    let config = load(&(named("RTP-1.example.com") + &named("rtp-2") + MEDIA)).unwrap();
    let names = Vec::from_iter(
        config
            .app
            .media
            .iter()
            .map(callring_media::engine::EngineConfig::name),
    );
    assert_eq!(
        names,
        ["rtp-1.example.com:2223", "rtp-2:2223", "10.0.0.5:2223"]
    );
}

#[test]
fn media_server_is_validated_and_part_of_shared_hash() {
    for (text, expected) in [
        (MEDIA.replace("ng =", "#"), "needs `ng`"),
        (MEDIA.replace("2223", "0"), "a non-zero port"),
        (MEDIA.repeat(2), "another media server"),
        (
            MEDIA.replace("10.0.0.5", "0.0.0.0"),
            "a specific IP address",
        ),
        (MEDIA.replace("10.0.0.5", "a b"), "expected a host name"),
        (MEDIA.replace("10.0.0.5:2223", "rtp"), "a non-zero port"),
        (named("rtp") + &named("RTP"), "another media server"),
    ] {
        let problems = format!("{:?}", load(&text).expect_err(expected));
        assert!(problems.contains(expected), "{problems}");
    }
    let hash = |text: &str| load(text).expect("the settings are valid").shared_hash();
    assert_ne!(hash(MEDIA), hash(&MEDIA.replace(".5", ".6")));
}

#[test]
fn media_profile_needs_an_engine_and_is_part_of_shared_hash() {
    let with = |profile: &str, media: &str| {
        load(&format!(
            "{MEDIA}[app]\nkind = \"b2bua\"\n\
             [[peer]]\nname = \"p\"\nsources = [\"10.0.0.9\"]\nmedia_profile = \"{profile}\"\n\
             [[route]]\nto = [\"sip:10.0.0.9\"]\nmedia = \"{media}\"\n"
        ))
    };
    assert!(with("any", "direct").is_ok());
    assert!(with("srtp", "direct").is_ok());
    let peer = "[[peer]]\nname = 'p'\nsources = ['10.0.0.9']\nmedia_profile = 'srtp'";
    let problems = format!("{:?}", load(peer).expect_err("there is no engine"));
    assert!(problems.contains("add a [[media]] table"), "{problems}");
    assert!(with("webrtc", "relay").is_err());

    let hash = |profile| with(profile, "relay").unwrap().shared_hash();
    assert_ne!(hash("rtp"), hash("srtp"));
}

#[test]
fn only_routes_with_direct_media_are_never_relayed() {
    let route = |keys: &str| format!("[[route]]\nto = ['sip:10.0.0.9']\n{keys}\n");
    let routes = [
        "match = { uri = '^sip:1' }",
        "match = { uri = '^sip:2' }\nmedia = 'direct'",
        "name = 'lan'\nmedia = 'direct'",
    ];
    let routes = routes.map(route).concat();
    let peer = "[[peer]]\nname = 'p'\nsources = ['10.0.0.9']";
    let config = load(&format!("{MEDIA}[app]\nkind = 'b2bua'\n{peer}\n{routes}")).unwrap();
    assert_eq!(Vec::from_iter(config.app.direct_routes()), ["2", "lan"]);
}

#[test]
fn recorded_room_needs_no_recording_dir() {
    let app = "[app.a]\nconference = { record = true }\nrecordings = 'https://a/'";
    let warnings = load(&format!("{app}\n{MEDIA}"))
        .unwrap()
        .warnings
        .join("\n");
    assert!(!warnings.contains("recording_dir"), "{warnings}");
}
