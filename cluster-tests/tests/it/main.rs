//! Tests with real `callring` processes, a real network and real kills. Each says its goal and its
//! method in its first line; each ends with the referee's verdict on all that was on the wire.
//!
//! Timing decides nothing here but where a bound is the promise itself; figures are printed.

mod addresses;
mod answer_once;
mod answers;
mod bridges;
mod commit;
mod crowd;
mod edge;
mod fire;
mod flows;
mod handsets;
mod hooks;
mod hostile;
mod legs;
mod linphone;
mod load;
mod long;
mod members;
mod peers;
mod phones;
mod pjsip;
mod probes;
mod proxies;
mod registered;
mod registrar;
mod relay;
mod relayed;
mod scenarios;
mod setup;
mod site;
mod softphones;
mod story;
mod strangers;
mod streams;
mod subscriptions;
mod takeover;
mod translated;
mod trunks;
mod upgrade;
mod wakes;
