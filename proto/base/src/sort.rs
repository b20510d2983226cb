//! A stable sort that is compiled only once.
//!
//! The standard library compiles its sort again for each element type and comparison, as about 25
//! functions. This one sorts indexes through a `dyn` comparison and then moves the elements. That
//! costs an allocation and indirect calls, so code that runs for every message uses the standard
//! library's sort.

use std::cmp::Ordering;

/// Replacements for the stable sorts of slices, with the same results.
pub trait DynSort<T> {
    /// Like [`slice::sort_by`].
    fn dyn_sort_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn dyn_sort_by_key<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        self.dyn_sort_by(|left, right| key(left).cmp(&key(right)));
    }

    /// Like [`slice::sort`].
    fn dyn_sort(&mut self)
    where
        T: Ord,
    {
        self.dyn_sort_by(T::cmp);
    }
}

impl<T> DynSort<T> for [T] {
    fn dyn_sort_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        if self.len() < 2 {
            return;
        }

        let order = sorted_indexes(self.len(), &|left, right| {
            compare(&self[left], &self[right])
        });
        permute(order, &mut |left, right| self.swap(left, right));
    }
}

fn sorted_indexes(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order = Vec::from_iter(0..len);
    order.sort_by(|left, right| compare(*left, *right));
    order
}

/// Moves the element at `order[n]` to `n`, one cycle of the permutation after another.
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut position = start;
        loop {
            // A position that is filled points to itself, so no cycle is followed twice.
            let source = std::mem::replace(&mut order[position], position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DynSort as _;

    /// Covers every sequence of up to six keys, with and without equal ones.
    #[test]
    fn result_equals_the_stable_sort_of_the_standard_library() {
        for len in 0..=6_u32 {
            for sequence in 0..len.pow(len) {
                let keys = (0..len).map(|digit| sequence / len.pow(digit) % len);
                let mut sorted = Vec::from_iter(keys.enumerate());
                let mut expected = sorted.clone();

                sorted.dyn_sort_by_key(|(_, key)| *key);
                expected.sort_by_key(|(_, key)| *key);

                assert_eq!(sorted, expected);
            }
        }
    }
}
