//! Parses a TwiML document into elements, and checks them against the vocabulary.
//!
//! In TwiML, a *verb* is a child of `<Response>`, such as `Dial`, and a *noun* is the child that a
//! verb acts on, such as `Number`. Both are an [`Element`]. The verbs that have not run yet are
//! stored in the call's replicated record, so their size is limited and their JSON names are short.

use std::collections::BTreeMap;

use quick_xml::Reader;
use quick_xml::escape::{resolve_predefined_entity, unescape};
use quick_xml::events::{BytesStart, Event};
use serde::{Deserialize, Serialize};

use crate::vocabulary::check;

/// The size limit of a document.
pub const DOCUMENT_MAX: usize = 64 * 1024;
/// The size limit of a document's verbs in JSON, the form in which the call's record stores them.
const STORED_MAX: usize = 24 * 1024;
const DEPTH_MAX: usize = 16;
/// The characters of a document that a syntax error quotes.
const EXCERPT_CHARS: usize = 12;

/// A verb or a noun. Its attributes are valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Element {
    #[serde(rename = "n")]
    pub(crate) name: String,
    /// Its line in the document, from 1. It is 0 for an element that callring has generated.
    #[serde(rename = "l")]
    pub(crate) line: usize,
    #[serde(rename = "a", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) attributes: BTreeMap<String, String>,
    #[serde(rename = "t", skip_serializing_if = "String::is_empty")]
    pub(crate) text: String,
    #[serde(rename = "c", skip_serializing_if = "Vec::is_empty")]
    pub(crate) children: Vec<Element>,
}

impl Element {
    pub(crate) fn new(name: &str, text: &str) -> Self {
        Self {
            name: name.to_owned(),
            text: text.to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn with_attribute(mut self, name: &str, value: &str) -> Self {
        self.attributes.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Returns the value of an attribute.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.attributes.get(name).map(String::as_str)
    }

    /// Returns the names and values of its `Parameter` elements.
    pub(crate) fn parameters(&self) -> BTreeMap<&str, &str> {
        self.children
            .iter()
            .filter_map(|child| Some((child.get("name")?, child.get("value").unwrap_or_default())))
            .collect()
    }

    /// Returns the text of a warning or an error: the element's line and name, and then `reason`.
    pub(crate) fn diagnostic(&self, reason: &str) -> String {
        format!("line {}: <{}>: {reason}", self.line, self.name)
    }

    /// Returns the value of a numeric attribute.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }

    /// Returns the value of a boolean attribute.
    pub(crate) fn flag(&self, name: &str, default: bool) -> bool {
        self.get(name).map_or(default, |value| value == "true")
    }
}

/// The verbs of a document, and warnings about its ignored parts.
#[derive(Debug, Default)]
pub(crate) struct Document {
    pub(crate) verbs: Vec<Element>,
    pub(crate) warnings: Vec<String>,
}

/// Decodes UTF-8, UTF-16 with a byte order mark, or the ISO 8859-1 that a declaration names.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |rest: &[u8], read: fn([u8; 2]) -> u16| {
        let units = rest.as_chunks().0.iter().map(|pair| read(*pair));
        String::from_utf16(&Vec::from_iter(units)).map_err(|_| "line 1: invalid UTF-16".to_owned())
    };
    let head = bytes[..bytes.len().min(100)].to_ascii_lowercase();
    let is_latin = String::from_utf8_lossy(&head).contains("iso-8859-1");

    match (bytes, str::from_utf8(bytes)) {
        ([0xff, 0xfe, rest @ ..], _) => utf16(rest, u16::from_le_bytes),
        ([0xfe, 0xff, rest @ ..], _) => utf16(rest, u16::from_be_bytes),
        (_, Ok(text)) => Ok(text.trim_start_matches('\u{feff}').to_owned()),
        _ if is_latin => Ok(bytes.iter().map(|byte| char::from(*byte)).collect()),
        (_, Err(error)) => {
            let line = bytes[..error.valid_up_to()]
                .split(|byte| *byte == b'\n')
                .count();
            Err(format!("line {line}: invalid UTF-8"))
        }
    }
}

/// Returns the element of a start tag, without text and children.
fn element_of_tag(start: &BytesStart<'_>, line: usize) -> Result<Element, String> {
    let mut element = Element {
        line,
        ..Element::new(start.name().as_ref(), "")
    };

    for attribute in start.attributes() {
        let attribute = attribute.map_err(|error| error.to_string())?;
        let value =
            unescape(&attribute.value).map_err(|error| format!("{error}; write & as &amp;"))?;
        element
            .attributes
            .insert(attribute.key.as_ref().to_owned(), value.into_owned());
    }
    Ok(element)
}

/// Builds the tree from XML events. SSML elements inside a `Say` are flattened into its text.
#[derive(Default)]
struct Builder {
    /// The elements that are not closed yet, outermost first.
    open: Vec<Element>,
    root: Option<Element>,
    warnings: Vec<String>,
}

impl Builder {
    fn text(&mut self, text: &str) -> Result<(), String> {
        match self.open.last_mut() {
            Some(element) => element.text += text,
            None if text.trim().is_empty() => {}
            None => return Err("text outside of <Response>".to_owned()),
        }
        Ok(())
    }

    fn start(&mut self, element: Element) -> Result<(), String> {
        match self.open.len() {
            0 if self.root.is_some() => return Err("an element after </Response>".to_owned()),
            DEPTH_MAX => return Err(format!("more than {DEPTH_MAX} nested elements")),
            _ => self.open.push(element),
        }
        Ok(())
    }

    fn end(&mut self) {
        let Some(element) = self.open.pop() else {
            return;
        };

        let is_ssml = self.open.iter().any(|ancestor| ancestor.name == "Say");
        match self.open.last_mut() {
            None => self.root = Some(element),
            Some(parent) if is_ssml => {
                let is_block = matches!(&*element.name, "break" | "p" | "s");
                parent.text += element.get("alias").unwrap_or(&element.text);
                if is_block {
                    parent.text.push(' ');
                }

                let Element { line, name, .. } = &element;
                self.warnings.push(format!(
                    "line {line}: the SSML element <{name}> is spoken as plain text"
                ));
            }
            Some(parent) => parent.children.push(element),
        }
    }

    fn on_event(&mut self, event: Event<'_>, line: usize) -> Result<(), String> {
        match event {
            Event::Start(start) => self.start(element_of_tag(&start, line)?),
            Event::Empty(start) => {
                self.start(element_of_tag(&start, line)?)?;
                self.end();
                Ok(())
            }
            Event::End(_) => {
                self.end();
                Ok(())
            }
            Event::Text(text) => self.text(&text),
            Event::CData(text) => self.text(&text),
            Event::GeneralRef(name) => {
                match name.resolve_char_ref().map_err(|error| error.to_string())? {
                    Some(character) => self.text(character.encode_utf8(&mut [0; 4])),
                    None => self.text(
                        resolve_predefined_entity(&name)
                            .ok_or(format!("unknown entity &{};", &*name))?,
                    ),
                }
            }
            Event::DocType(_) => Err("a DTD is not allowed".to_owned()),
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::Eof => Ok(()),
        }
    }
}

/// Returns the column of a syntax error, and the text that follows it.
fn place_of(text: &str, position: usize) -> String {
    let (before, after) = text.split_at(text.floor_char_boundary(position));
    let column = before
        .chars()
        .rev()
        .take_while(|letter| *letter != '\n')
        .count()
        + 1;
    // A document may read secret digits back.
    let masked = |letter: char| if letter.is_ascii_digit() { '?' } else { letter };
    let excerpt = after.lines().next().unwrap_or_default().chars();
    let excerpt = String::from_iter(excerpt.take(EXCERPT_CHARS).map(masked));

    let hint = if after.starts_with('&') {
        "; write & as &amp;"
    } else {
        ""
    };
    format!(", in column {column} at `{excerpt}`{hint}")
}

/// Parses XML into its root element, and the warnings so far. An error begins with its line.
fn parse_tree(text: &str) -> Result<(Element, Vec<String>), String> {
    let mut reader = Reader::from_str(text);
    let mut builder = Builder::default();
    let mut line = 1;
    // The number of bytes whose line breaks `line` includes.
    let mut counted = 0;

    loop {
        let position = (reader.buffer_position() as usize).clamp(counted, text.len());
        line += text.as_bytes()[counted..position]
            .iter()
            .filter(|byte| **byte == b'\n')
            .count();
        counted = position;

        let event = reader
            .read_event()
            .map_err(|error| format!("line {line}: {error}{}", place_of(text, position)))?;
        if matches!(event, Event::Eof) {
            break;
        }
        builder
            .on_event(event, line)
            .map_err(|error| format!("line {line}: {error}"))?;
    }

    if let Some(Element { line, name, .. }) = builder.open.last() {
        return Err(format!("line {line}: <{name}> is not closed"));
    }

    let root = builder
        .root
        .ok_or(format!("line {line}: expected <Response>"))?;
    Ok((root, builder.warnings))
}

/// Parses a document. An error begins with its line.
pub(crate) fn parse(bytes: &[u8]) -> Result<Document, String> {
    if bytes.len() > DOCUMENT_MAX {
        return Err("the document is larger than 64 KiB".to_owned());
    }

    let (mut root, mut warnings) = parse_tree(&decode(bytes)?)?;
    if root.name != "Response" {
        return Err(format!(
            "line {}: expected <Response>, not <{}>",
            root.line, root.name
        ));
    }

    check(&mut root, &mut warnings)?;

    let mut size = 0;
    for verb in &root.children {
        size += serde_json::to_vec(verb).map_or(0, |json| json.len() + 1);
        if size > STORED_MAX {
            let line = verb.line;
            return Err(format!(
                "line {line}: the verbs exceed 24 KiB; split the document with <Redirect>"
            ));
        }
    }

    Ok(Document {
        verbs: root.children,
        warnings,
    })
}
