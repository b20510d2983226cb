//! The API and the examples of release caf3a55, without the checks in `incompatible.txt` and
//! those that 3bb3eee also has.

mod public;

mod examples {
    mod b2bua;
    // The only edited copy. Two lines differ from the release, as docs/upgrading.md describes:
    // the error type of `App::begin` and the pattern of `Event::Ended`.
    mod dial;
    mod lookup;
    mod uas;
}
