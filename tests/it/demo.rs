//! Failover between real processes on loopback, through `callring demo`.

use crate::harness::callring;
use crate::harness::demo::run_demo;

#[test]
fn the_demo_keeps_every_call_and_leaves_nothing() {
    run_demo(
        &["demo", "--nodes", "5", "--calls", "50"],
        "50 of 50 answered calls survived",
    );
}

/// Includes the phones that lost their connection when their node was killed.
#[test]
fn the_demo_reaches_every_registered_phone_and_leaves_nothing() {
    let text = run_demo(
        &["demo", "--nodes", "5", "--phones", "--calls", "60"],
        "60 of 60 registered phones reached",
    );
    assert!(text.contains("; 12 waiting calls ring"), "{text}");
}

#[test]
fn server_demo_redials_every_call() {
    run_demo(
        &["demo", "--server"],
        "every call survived the failure of its server",
    );
}

#[test]
fn audio_demo_without_rtpengine_names_the_package() {
    let output = callring(&["demo", "--app"])
        .env("PATH", "/nowhere")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("rtpengine-daemon"));
}
