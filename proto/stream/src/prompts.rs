//! Queues the prompts and tones of a conference room, separately for each [`Audience`], which is
//! the set of participants that receives them.

use std::collections::{BTreeMap, VecDeque};

use crate::{Audience, FRAME_SAMPLES, Samples};

/// The samples of the prompts that may be queued for all audiences together: ten minutes.
const PROMPTS_MAX: usize = 4_800_000;

/// The samples that wait, by audience. [`Prompts::pop`] removes the queues that are empty.
type Queues = BTreeMap<Audience, VecDeque<i16>>;

#[derive(Default)]
pub(crate) struct Prompts {
    prompts: Queues,
    tones: Queues,
}

impl Prompts {
    /// Queues a prompt behind those of the same audience. Returns false if it does not fit.
    pub(crate) fn push(&mut self, audience: Audience, samples: &[i16]) -> bool {
        let queued: usize = self.prompts.values().map(VecDeque::len).sum();
        let fits = queued + samples.len() <= PROMPTS_MAX;
        if fits && audience != Audience::Nobody {
            let queue = self.prompts.entry(audience.normalised()).or_default();
            queue.extend(samples);
        }
        fits
    }

    /// Starts a tone, unless one is playing to the same audience.
    pub(crate) fn push_tone(&mut self, audience: Audience, samples: &[i16]) {
        let queue = self.tones.entry(audience.normalised()).or_default();
        if queue.is_empty() {
            queue.extend(samples);
        }
    }

    /// Passes the next frame of each queue to `play`.
    pub(crate) fn pop(&mut self, mut play: impl FnMut(Audience, &Samples)) {
        for queues in [&mut self.prompts, &mut self.tones] {
            queues.retain(|audience, queue| {
                let frame: [i16; FRAME_SAMPLES] =
                    std::array::from_fn(|_| queue.pop_front().unwrap_or(0));
                play(*audience, &frame);
                !queue.is_empty()
            });
        }
    }
}
