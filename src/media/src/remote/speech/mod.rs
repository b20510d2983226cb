//! The clients of an application's speech servers (docs/speech.md).

pub(crate) mod config;
pub(crate) mod recogniser;
mod server;
pub(crate) mod synthesis;

pub use self::config::SpeechConfig;
pub use self::recogniser::preflight;
pub use self::synthesis::is_twilio_voice;
