//! One test for each scenario in `tests/site`. A scenario gives each node a network namespace of
//! its own, so that a host can vanish and a virtual IP can move.

use std::path::Path;
use std::process::Command;

use cluster_tests::binary;
use cluster_tests::util::lock_machine;

const SITE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/site");

fn play(scenario: &str) {
    let binary = binary::callring();
    let _lock = lock_machine();
    let played = Command::new("python3")
        .arg(Path::new(SITE).join("play.py"))
        .arg(binary)
        .args(["--exact", scenario])
        .status();
    assert!(played.expect("python3 runs").success());
}

/// Defines a test for each scenario, and `NAMES`, which lists them.
macro_rules! scenarios {
    (#[$attribute:meta] $($test:ident: $name:literal,)*) => {
        pub(crate) const NAMES: &[&str] = &[$($name),*];
        $(
            #[test]
            #[$attribute]
            fn $test() {
                crate::site::play($name);
            }
        )*
    };
}

#[test]
fn every_scenario_has_a_test() {
    let mut list = Command::new("python3");
    list.arg(Path::new(SITE).join("play.py")).arg("--list");
    let listed = list.output().expect("python3 runs");
    let listed = String::from_utf8_lossy(&listed.stdout);
    let mut listed: Vec<&str> = listed.lines().collect();
    let mut tested = [NAMES, long::NAMES].concat();
    listed.sort_unstable();
    tested.sort_unstable();
    assert_eq!(listed, tested);
}

scenarios! {
    #[cfg(test)]
    recipe_twilio: "recipe-twilio",
    recipe_twilio_secure: "recipe-twilio_secure",
    recipe_telnyx: "recipe-telnyx",
    recipe_teams: "recipe-teams",
    recipe_exchange: "recipe-exchange",
    recipe_proxy: "recipe-proxy",
    c2_linphone: "c2-linphone",
    c18_repeated_baresipudp: "c18_repeated-baresipudp",
    c18_script: "c18-script",
    app_examples: "app-examples",
    app_killed: "app-killed",
    app_killed_owner: "app-killed-owner",
    app_rolled_urls: "app-rolled-urls",
    app_rolled_workers: "app-rolled-workers",
    app_gone: "app-gone",
    app_callback: "app-callback",
    app_orders: "app-orders",
    app_signals: "app-signals",
    app_call_status: "app-call-status",
    app_strangers: "app-strangers",
    app_pages: "app-pages",
    app_responses: "app-responses",
    app_probes: "app-probes",
    app_trust: "app-trust",
    app_workers_ten: "app-workers-ten",
    app_workers_manners: "app-workers-manners",
    app_slow: "app-slow",
    sound_prompts: "sound-prompts",
    sound_errors: "sound-errors",
    sound_phones: "sound-phones",
    sound_srtp: "sound-srtp",
    sound_moves: "sound-moves",
    sound_waits: "sound-waits",
    sound_crowd: "sound-crowd",
    sound_examples: "sound-examples",
    docs_voicemail: "docs-voicemail",
    docs_queue: "docs-queue",
    sound_consultation: "sound-consultation",
    development: "development",
    conference_failover: "conference-failover",
    conference_options: "conference-options",
    conference_without_code: "conference-without-code",
    twiml_documents: "twiml-documents",
    twiml_failover: "twiml-failover",
    twiml_rest: "twiml-rest",
    stream_ends: "stream-ends",
    stream_slow_bot: "stream-slow-bot",
    screen_page: "screen-page",
    redial_maintenance: "redial-maintenance",
    stream_protocol: "stream-protocol",
    stream_failover: "stream-failover",
    stream_partition_owner: "stream-partition-owner",
    stream_partition_host: "stream-partition-host",
    stream_full: "stream-full",
    stream_limits: "stream-limits",
    stream_commands: "stream-commands",
    screen_prometheus: "screen-prometheus",
    torture_tcp: "torture-tcp",
    torture_tls: "torture-tls",
    torture_wss: "torture-wss",
    corner_choked: "corner-choked",
    corner_families: "corner-families",
    corner_names: "corner-names",
    reload_rules: "reload-rules",
    reload_trunks: "reload-trunks",
    dark_cut: "dark-cut",
    dark_waits: "dark-waits",
    dark_past: "dark-past",
    dark_redis: "dark-redis",
    dark_alone: "dark-alone",
    outage_stop_one: "outage-stop-one",
    outage_stop_all: "outage-stop-all",
    outage_stale_store: "outage-stale-store",
    outage_survivor: "outage-survivor",
    outage_wrong_clock: "outage-wrong-clock",
    outage_full_disk: "outage-full-disk",
    outage_health: "outage-health",
    outage_late_redis: "outage-late-redis",
    outage_restricted_redis: "outage-restricted-redis",
    outage_hung_redis: "outage-hung-redis",
    outage_hung_stop: "outage-hung-stop",
    outage_hung_redis_cluster: "outage-hung-redis-cluster",
    outage_sentinel: "outage-sentinel",
    outage_issuer_backup: "outage-issuer-backup",
    outage_blocked_log: "outage-blocked-log",
    outage_closed_ports: "outage-closed-ports",
    outage_forget: "outage-forget",
    outage_long_partition: "outage-long-partition",
    diagnosis_calls: "diagnosis-calls",
    diagnosis_status: "diagnosis-status",
    trace_why: "trace-why",
    trace_unacked: "trace-unacked",
    trace_ladder: "trace-ladder",
    trace_follow: "trace-follow",
    join_tokens: "join-tokens",
    join_rotation: "join-rotation",
    place_routes: "place-routes",
    place_members: "place-members",
    capture_dropped: "capture-dropped",
    capture_rolled: "capture-rolled",
    capture_phones: "capture-phones",
    capture_application: "capture-application",
    capture_bounded: "capture-bounded",
    example_site: "example-site",
    site_alert_rules: "site-alert-rules",
    site_monitoring: "site-monitoring",
    deploy_unit: "deploy-unit",
    deploy_ca_certificates: "deploy-ca-certificates",
    deploy_recordings: "deploy-recordings",
    deploy_rolling_restart: "deploy-rolling-restart",
    deploy_kubernetes: "deploy-kubernetes",
    deploy_dns_search: "deploy-dns-search",
}

mod long {
    scenarios! {
        #[ignore = "long suite: ./test.sh --long"]
        asterisk_pbx: "asterisk-pbx",
        asterisk_site: "asterisk-site",
        asterisk_carrier: "asterisk-carrier",
        asterisk_transfers: "asterisk-transfers",
        asterisk_lost_bye: "asterisk-lost-bye",
        asterisk_reinvite_vip: "asterisk-reinvite-vip",
        asterisk_reinvite_edge: "asterisk-reinvite-edge",
        redial_asterisk_direct: "redial-asterisk-direct",
        redial_asterisk_relay: "redial-asterisk-relay",
        conference_example: "conference-example",
        conference_partition: "conference-partition",
        conference_two_nodes: "conference-two-nodes",
        conference_phones: "conference-phones",
        twiml_development: "twiml-development",
        twiml_takeover: "twiml-takeover",
        stream_vanished: "stream-vanished",
        stream_vanished_caller: "stream-vanished-caller",
        stream_pipecat_baresip: "stream-pipecat-baresip",
        stream_pipecat_chromium: "stream-pipecat-chromium",
        c16_script: "c16-script",
        c1_pjsip: "c1-pjsip",
        c1_linphone: "c1-linphone",
        c1_chromium: "c1-chromium",
        c2_pjsip: "c2-pjsip",
        c2_chromium: "c2-chromium",
        c3_pjsip: "c3-pjsip",
        c3_linphone: "c3-linphone",
        c3_chromium: "c3-chromium",
        c4_chromium: "c4-chromium",
        c5_pjsip: "c5-pjsip",
        c5_linphone: "c5-linphone",
        c5_chromium: "c5-chromium",
        c5_sipjs: "c5-sipjs",
        c5_baresip: "c5-baresip",
        c6_pjsip: "c6-pjsip",
        c6_linphone: "c6-linphone",
        c6_chromium: "c6-chromium",
        c6_sipjs: "c6-sipjs",
        c7_pjsip: "c7-pjsip",
        c7_linphone: "c7-linphone",
        c7_chromium: "c7-chromium",
        c8_pjsip: "c8-pjsip",
        c8_linphone: "c8-linphone",
        c8_chromium: "c8-chromium",
        c9_pjsip: "c9-pjsip",
        c4_called_chromium: "c4_called-chromium",
        c3_idle_linphone: "c3_idle-linphone",
        c20_moved_pjsip: "c20_moved-pjsip",
        c20_moved_linphone: "c20_moved-linphone",
        c20_moved_chromium: "c20_moved-chromium",
        c20_cut_linphone: "c20_cut-linphone",
        c18_asked_pjsip: "c18_asked-pjsip",
        c18_asked_linphone: "c18_asked-linphone",
        c18_asked_chromium: "c18_asked-chromium",
        c18_asked_sipjs: "c18_asked-sipjs",
        c18_asked_baresip: "c18_asked-baresip",
        c4_unwoken_chromium: "c4_unwoken-chromium",
        pin_baresipudp: "pin-baresipudp",
        pin_called_baresipudp: "pin_called-baresipudp",
        c3_edges_linphone: "c3_edges-linphone",
        c3_late_linphone: "c3_late-linphone",
        c1_pjsip_srv: "c1-pjsip-srv",
        c1_linphone_srv: "c1-linphone-srv",
        c1_chromium_srv: "c1-chromium-srv",
        c14_pjsip_srv: "c14-pjsip-srv",
        c10_script: "c10-script",
        c11_script: "c11-script",
        c12_script: "c12-script",
        c13_script: "c13-script",
        c17_script: "c17-script",
        ciphers_script: "ciphers-script",
        corrupt_script: "corrupt-script",
        idle_script: "idle-script",
        c15_refuses: "c15-refuses",
        c15_dies: "c15-dies",
        c15_busy: "c15-busy",
        c15_owner: "c15-owner",
        c19_script: "c19-script",
        c19_spread_script: "c19_spread-script",
        ring_second_script: "ring-second-script",
        ring_moved_script: "ring-moved-script",
        ring_moved_udp_script: "ring-moved_udp-script",
        ring_back_script: "ring-back-script",
        full_app_killed: "full-app-killed",
        full_app_killed_members: "full-app-killed-members",
        full_app_rolled_urls: "full-app-rolled-urls",
        full_app_rolled_workers: "full-app-rolled-workers",
        full_app_gone: "full-app-gone",
        full_app_callback: "full-app-callback",
        full_app_orders: "full-app-orders",
        full_app_lasting: "full-app-lasting",
        full_app_workers: "full-app-workers",
        full_app_slow: "full-app-slow",
        full_app_speed_relay_3: "full-app-speed-relay-3",
        full_app_speed_http_1: "full-app-speed-http-1",
        full_app_speed_http_3: "full-app-speed-http-3",
        full_app_speed_worker_1: "full-app-speed-worker-1",
        full_app_speed_worker_3: "full-app-speed-worker-3",
        full_sound_pacing: "full-sound-pacing",
        full_sound_crowd: "full-sound-crowd",
        full_sound_waits: "full-sound-waits",
        full_docs_voicemail: "full-docs-voicemail",
        full_docs_warm_transfer: "full-docs-warm-transfer",
        full_docs_queue: "full-docs-queue",
        full_docs_reminder: "full-docs-reminder",
        full_outage_upgrade_3bb3eee: "full-outage-upgrade-3bb3eee",
        full_outage_upgrade_46a28dd8: "full-outage-upgrade-46a28dd8",
        full_dark_cut: "full-dark-cut",
        full_dark_price_none: "full-dark-price-none",
        full_dark_price_disk: "full-dark-price-disk",
        full_dark_price_synced: "full-dark-price-synced",
        full_dark_price_redis: "full-dark-price-redis",
        full_dark_price_asked: "full-dark-price-asked",
        full_join_rotation: "full-join-rotation",
        full_redial: "full-redial",
        full_recovery_killed: "full-recovery-killed",
        full_recovery_vanished: "full-recovery-vanished",
        full_recovery_stopped: "full-recovery-stopped",
        full_recovery_paused: "full-recovery-paused",
        full_billing: "full-billing",
        full_join_upgrade_3bb3eee: "full-join-upgrade-3bb3eee",
        full_join_upgrade_46a28dd8: "full-join-upgrade-46a28dd8",
    }
}
