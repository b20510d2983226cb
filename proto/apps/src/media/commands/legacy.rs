//! The media payloads as earlier releases published them. Programs match on these types
//! exhaustively, so they cannot gain variants or fields. Each has the same postcard encoding as the
//! corresponding part of the type that supersedes it.

#![allow(
    missing_docs,
    reason = "the successors document each variant and field"
)]

use serde::{Deserialize, Serialize};

use super::{LineId, MediaProfile};

/// Superseded by [`MediaRequest`](super::MediaRequest).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    pub app: String,
    pub number: u32,
    pub memo: Vec<u8>,
    pub step: Step,
}

/// Superseded by [`MediaStep`](super::MediaStep).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Answer(LineId, String),
    Offer(LineId, MediaProfile),
    Accept(LineId, String),
    Join(LineId, LineId),
    Part(LineId, LineId),
    Play(LineId, String),
    Stop(LineId),
    Hide(LineId, bool),
    Record(u32),
    Recorded(u32),
    Drop(LineId),
    Free,
    Attend(Option<super::DigitMark>),
    Move(Vec<(LineId, String)>),
}

/// Superseded by [`MediaResponse`](super::MediaResponse).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worked {
    pub memo: Vec<u8>,
    pub done: Done,
}

/// Superseded by [`StepResult`](super::StepResult).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Done {
    Nothing,
    Described(String),
    Plays(u32),
    Recorded(String),
    Moved(Vec<(LineId, String)>),
    Refused(String),
    Lost,
}

/// Superseded by [`RecordingDelivery`](super::RecordingDelivery).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    pub app: String,
    pub name: String,
    pub number: u32,
    pub place: String,
}

#[cfg(test)]
mod tests {
    use postcard::{from_bytes, to_stdvec};

    use super::super::{MediaStep, RecordingDelivery, StepResult};
    use super::*;

    #[test]
    fn successors_keep_the_encodings() {
        let step = to_stdvec(&Step::Move(vec![(1, "v=0".into())])).unwrap();
        let expected = MediaStep::Move(vec![(1, "v=0".into())]);
        assert_eq!(from_bytes(&step), Ok(expected));
        let result = to_stdvec(&StepResult::Lost).unwrap();
        assert_eq!(from_bytes(&result), Ok(Done::Lost));

        let old = Delivery {
            app: "app".into(),
            name: "message".into(),
            number: 3,
            place: "there".into(),
        };
        let mut new = RecordingDelivery::decode(&to_stdvec(&old).unwrap()).unwrap();
        assert!(new.is_last);
        new.is_last = false;
        let payload = to_stdvec(&new).unwrap();
        assert_eq!(RecordingDelivery::decode(&payload), Ok(new));
        assert_eq!(from_bytes(&payload), Ok(old));

        let golden = include_bytes!("../../../../tests/golden/46a28dd8/recording-delivery.bin");
        assert_eq!(payload, golden);
        let original = &golden[..golden.len() - 1];
        for damaged in [&[2][..], &[0, 1]] {
            assert!(RecordingDelivery::decode(&[original, damaged].concat()).is_err());
        }
    }
}
