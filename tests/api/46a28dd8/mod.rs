//! The API and the examples of release 46a28dd8.

mod hidden;
mod public;

mod examples {
    mod b2bua;
    mod dial;
    mod digest;
    mod digits;
    mod lookup;
    mod rooms;
    mod uas;
}
