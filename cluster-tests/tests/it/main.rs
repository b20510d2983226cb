//! Tests with real `callring` processes, a real network and real kills. Each test ends with a
//! protocol check of the captured SIP traffic.
//!
//! Timings are only printed, except where a time bound is itself the guarantee under test.

mod addresses;
mod answer_app;
mod b2bua;
mod bulk_calls;
mod chaos;
mod cli_page;
mod client_libraries;
mod commit;
mod demo;
mod digest_example;
mod dnsmasq;
mod dscp;
mod edge;
mod fail2ban;
mod faults;
mod fencing;
mod foreign_nodes;
mod host_addresses;
mod hostile;
mod json_schema;
mod legs;
mod load;
mod long;
mod long_checks;
mod media_relay;
mod members;
mod nat;
mod packet_loss;
mod password_prompt;
mod peers;
mod proxies;
mod registrar;
mod registrar_load;
mod relaying;
mod scanners;
mod scenarios;
mod setup;
mod sipp_scenarios;
mod site;
mod stalls;
mod streams;
mod subscriptions;
mod takeover;
mod trunks;
mod upgrade;
mod webhooks;

// Fixtures of other packages, for those of their features whose tests need more than Rust.

#[allow(dead_code, reason = "its own package uses the rest")]
#[path = "../../../proto/apps/tests/it/remote/fixture.rs"]
mod app_fixture;
#[path = "../../../proto/apps/tests/it/remote/audio_model/mod.rs"]
mod audio_model;
#[allow(dead_code, reason = "its own package uses the rest")]
#[path = "../../../tests/it/harness/mod.rs"]
mod harness;
#[path = "../../../proto/apps/tests/it/registrar_fixture.rs"]
mod registrar_fixture;
#[path = "../../../proto/apps/tests/it/remote/validator.rs"]
mod validator;

use app_fixture as fixture;
use cluster_tests::binary::callring as program;
