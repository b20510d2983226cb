//! Cuts a text into *parts*, each of which is one request to a speech server. The first can then
//! play while the next is synthesised, and none exceeds a server's limits.

/// The size limit of a part. Some hosted voices accept no more than 200 characters.
pub const PART_MAX: usize = 200;
/// A prompt up to this size is one part, which lasts about eight seconds.
const WHOLE_PROMPT_MAX: usize = 120;
/// A prompt's part lasts long enough for the next to be synthesised.
const PROMPT_PART_MIN: usize = 30;
/// The words before a full stop that rarely end a sentence, besides single letters.
const TITLES: [&str; 9] = ["Mr", "Mrs", "Ms", "Dr", "Prof", "St", "Nr", "Sr", "Sra"];

/// A place in a text at which a speaker may pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Boundary {
    /// A comma, a colon or a semicolon.
    Clause,
    /// The end of a sentence or of a line.
    Sentence,
}

fn ends_with_abbreviation(text: &str) -> bool {
    let word = text.rsplit([' ', '.']).next().unwrap_or_default();
    let is_letter = word.chars().count() == 1 && word.starts_with(char::is_alphabetic);
    is_letter || TITLES.contains(&word)
}

/// Returns the position after each boundary. Punctuation counts only before a space, so that `3.5`
/// and `example.com` stay whole. The scripts without spaces have punctuation of their own.
fn boundaries(text: &str) -> impl Iterator<Item = (usize, Boundary)> {
    let mut pending = None;
    text.char_indices().filter_map(move |(at, letter)| {
        let after = at + letter.len_utf8();
        let previous = pending.take();
        match letter {
            '\n' | '。' | '！' | '？' => return Some((after, Boundary::Sentence)),
            '、' | '，' | '；' => return Some((after, Boundary::Clause)),
            _ if letter.is_whitespace() => return previous.map(|boundary| (after, boundary)),
            '.' if ends_with_abbreviation(&text[..at]) => {}
            '.' | '!' | '?' | '…' | '؟' | '।' => pending = Some(Boundary::Sentence),
            ',' | ';' | ':' | '،' => pending = Some(Boundary::Clause),
            '"' | '\'' | ')' | '”' | '“' | '’' | '»' => pending = previous,
            _ => {}
        }
        None
    })
}

/// Returns the length of the text's first part, which has at least `min` bytes and ends at the
/// `weakest` boundary or a stronger one. Returns `None` if all of the text fits and has no such
/// end.
#[must_use]
pub fn part_length(text: &str, weakest: Boundary, min: usize) -> Option<usize> {
    let head = &text[..text.floor_char_boundary(PART_MAX)];
    let wanted = boundaries(head).find(|(end, boundary)| *end >= min && *boundary >= weakest);
    if wanted.is_some() || head.len() == text.len() {
        return wanted.map(|(end, _)| end);
    }

    let last_clause = boundaries(head).last().map(|(end, _)| end);
    let last_word = || head.rfind(' ').map(|space| space + 1);
    let last_clause = last_clause.filter(|end| *end >= PROMPT_PART_MIN);
    Some(last_clause.or_else(last_word).unwrap_or(head.len()))
}

/// Returns the boundary at the end of an unfinished text, unless that may be inside a number.
#[must_use]
pub fn final_boundary(text: &str) -> Option<Boundary> {
    let mut last_letters = text.chars().rev();
    let is_in_number =
        matches!(last_letters.next()?, '.' | ',' | ':') && last_letters.next()?.is_ascii_digit();

    let spaced = format!("{text} ");
    let (end, boundary) = boundaries(&spaced).last()?;
    (end >= text.len() && !is_in_number).then_some(boundary)
}

/// Returns the parts of a prompt's text, which together are all of it. Each has a word, unless the
/// text has none.
pub fn prompt_parts(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let first_word = text.find(char::is_alphanumeric).unwrap_or_default();
        let cut = part_length(&text[first_word..], Boundary::Sentence, PROMPT_PART_MIN)
            .map(|length| first_word + length)
            .filter(|cut| text.len() > WHOLE_PROMPT_MAX && has_words(&text[*cut..]));

        let (part, rest) = text.split_at(cut.unwrap_or(text.len()));
        text = rest;
        Some(part).filter(|part| !part.is_empty())
    })
}

/// Returns whether there is anything to speak. Servers reject a text of only punctuation.
#[must_use]
pub fn has_words(text: &str) -> bool {
    text.contains(char::is_alphanumeric)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(text: &str, weakest: Boundary) -> Option<&str> {
        part_length(text, weakest, 0).map(|length| &text[..length])
    }

    #[test]
    fn numbers_names_and_abbreviations_stay_whole() {
        let text = "Dr. J. Smith pays 1,000.50, e.g. at example.com, \"today.\" Then";
        assert_eq!(
            first(text, Boundary::Clause),
            Some("Dr. J. Smith pays 1,000.50, ")
        );
        assert_eq!(first(text, Boundary::Sentence), text.strip_suffix("Then"));
        assert_eq!(first("はい。そうです", Boundary::Sentence), Some("はい。"));
        assert_eq!(first("Not yet.", Boundary::Clause), None);
    }

    #[test]
    fn unfinished_text_does_not_end_in_a_number_or_a_title() {
        for text in ["It is 3.", "At 10:", "Ask Mr.", "Hello", ""] {
            assert_eq!(final_boundary(text), None, "{text}");
        }
        assert_eq!(final_boundary("Well,"), Some(Boundary::Clause));
        assert_eq!(final_boundary("It is 3!"), Some(Boundary::Sentence));
    }

    #[test]
    fn parts_of_a_prompt_are_short_and_lose_nothing() {
        let sentence = "For the sales department, please press 1. ";
        for unit in [sentence, "word ", "Yes. ", "x", "はい", "one, two "] {
            let text = unit.repeat(1_000 / unit.len()) + " ...";
            let parts = Vec::from_iter(prompt_parts(&text));

            assert_eq!(parts.concat(), text);
            let is_valid = |part: &&str| has_words(part) && part.len() <= PART_MAX + " ...".len();
            assert!(parts.iter().all(is_valid), "{parts:?}");
        }

        assert_eq!(prompt_parts(&sentence.repeat(2)).count(), 1);
        assert_eq!(prompt_parts(&sentence.repeat(9)).next(), Some(sentence));
    }
}
