//! Prompts: loaded from a file, a URL or a speech server, converted to G.711, and served to the
//! engines from memory. An engine would stall while it fetched from a slow source.

mod audio_file;
mod cache;
pub(super) mod loading;
mod pcmu_encoder;
pub mod preflight;
mod server;
mod source;
mod wav;

pub(super) use self::cache::PromptCache;
pub(super) use self::server::ServedPrompt;
pub(super) use self::source::display_name;
