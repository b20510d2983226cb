//! The API and the examples of release 2c442610.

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
