//! The clients of an application's speech servers (docs/agents.md).

pub mod config;
pub mod recogniser;
mod server;
pub mod synthesis;
pub(crate) mod transcription;

pub use self::config::SpeechConfig;
pub use self::recogniser::preflight;
pub use self::synthesis::is_twilio_voice;
