//! Prompts: loaded from a file, a URL or a speech server, converted to G.711, and sent to the media
//! engines inside commands. An engine is never given a URL, because all its calls stall while it
//! waits for a server.

mod audio_file;
mod cache;
pub(crate) mod loading;
mod matroska;
mod pcmu_encoder;
pub(crate) mod player;
pub mod preflight;
mod segment;
mod source;
mod wav;

pub(crate) use self::audio_file::AudioFile;
pub use self::audio_file::decode_audio;
pub(crate) use self::cache::PromptCache;
pub(crate) use self::source::display_name;
