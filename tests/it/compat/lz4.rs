//! Edits the content of an LZ4 block in a released call state.
//!
//! The block keeps every match that the edit leaves valid, so that a node still needs the released
//! dictionary to read it.

const DICTIONARY: &[u8] = include_bytes!("../../golden/2c442610/state-dictionary.bin");
const MATCH_MIN: usize = 4;
/// A length with this value in the token continues in further bytes.
const NIBBLE_MAX: usize = 15;

/// Bytes that repeat those at `offset` before them.
struct Match {
    start: usize,
    length: usize,
    offset: u16,
}

pub(super) fn edit(block: &[u8], change: impl FnOnce(&mut [u8])) -> Vec<u8> {
    let mut window = DICTIONARY.to_vec();
    let mut matches = decode(block, &mut window);

    change(&mut window[DICTIONARY.len()..]);
    matches.retain(|found| {
        let source = found.start - usize::from(found.offset);
        window[source..][..found.length] == window[found.start..][..found.length]
    });
    encode(&window, &matches)
}

/// Appends the content to `window`, and returns its matches.
fn decode(block: &[u8], window: &mut Vec<u8>) -> Vec<Match> {
    let mut input = block.iter().copied();
    let mut matches = Vec::new();
    while let Some(token) = input.next() {
        let literals = read_length(token >> 4, &mut input);
        window.extend(input.by_ref().take(literals));

        // The last sequence has no match.
        let Some(low) = input.next() else { break };
        let found = Match {
            start: window.len(),
            offset: u16::from_le_bytes([low, input.next().unwrap()]),
            length: MATCH_MIN + read_length(token & 0x0f, &mut input),
        };
        for _ in 0..found.length {
            window.push(window[window.len() - usize::from(found.offset)]);
        }
        matches.push(found);
    }
    matches
}

fn encode(window: &[u8], matches: &[Match]) -> Vec<u8> {
    let mut block = Vec::new();
    let mut written = DICTIONARY.len();
    for found in matches {
        let length = found.length - MATCH_MIN;
        start_sequence(&mut block, &window[written..found.start], length);
        block.extend(found.offset.to_le_bytes());
        write_length(&mut block, length);
        written = found.start + found.length;
    }
    start_sequence(&mut block, &window[written..], 0);
    block
}

fn start_sequence(block: &mut Vec<u8>, literals: &[u8], match_length: usize) {
    let nibble = |length: usize| u8::try_from(length.min(NIBBLE_MAX)).unwrap();
    block.push((nibble(literals.len()) << 4) | nibble(match_length));
    write_length(block, literals.len());
    block.extend(literals);
}

fn read_length(nibble: u8, input: &mut impl Iterator<Item = u8>) -> usize {
    let mut length = usize::from(nibble);
    let mut continues = length == NIBBLE_MAX;
    while continues {
        let byte = input.next().unwrap();
        length += usize::from(byte);
        continues = byte == 255;
    }
    length
}

/// Writes the part of a length that the token cannot hold.
fn write_length(block: &mut Vec<u8>, length: usize) {
    if let Some(rest) = length.checked_sub(NIBBLE_MAX) {
        block.extend(std::iter::repeat_n(255, rest / 255));
        block.push(u8::try_from(rest % 255).unwrap());
    }
}
