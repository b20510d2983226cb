//! Prompts: loaded from a file, a URL or a speech server, converted to G.711, and sent to the media
//! engines (rtpengine) inside commands. An engine is never given a URL, because all its calls stall
//! while it waits for a server.

mod audio_file;
mod cache;
pub(super) mod loading;
mod matroska;
mod pcmu_encoder;
pub(super) mod player;
pub mod preflight;
mod segment;
pub(super) mod sender;
mod source;
mod wav;

pub(super) use self::audio_file::AudioFile;
pub use self::audio_file::decode_audio;
pub(super) use self::cache::PromptCache;
pub(super) use self::source::display_name;
