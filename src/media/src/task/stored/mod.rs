//! The stored layouts of the media tasks' state, which is part of a call's record.
//!
//! Stores and other releases have these bytes. The order of the existing fields must therefore
//! never change, and new state needs a tagged extension field.

mod memo;
mod relay;
