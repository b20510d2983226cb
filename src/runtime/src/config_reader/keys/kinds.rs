//! The types of settings: how each is declared, read and validated.
//!
//! A key's `given` returns its value as the user gave it, with its origin. Its `value` returns the
//! validated value or else the default. After an error it returns the default too, so that one run
//! finds all errors.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

use serde_json::{Value, json};

use super::Key;
use super::given::{GivenValue, GivenValues};
use crate::config_reader::{Problem, Section, Sourced, Validator};
use crate::util::Dscp;

type Parsed = Result<GivenValue, Problem>;

/// The type of a setting, with its range and default. The provided methods suit a string.
pub trait Kind {
    /// Reads the key `name` from its table in the file.
    fn read(&self, table: &mut Section<'_, '_>, name: &'static str) -> Option<GivenValue> {
        table.string(name).map(GivenValue::Text)
    }

    /// Parses the value of a variable.
    fn parse(&self, text: Sourced<String>) -> Parsed {
        Ok(GivenValue::Text(text))
    }

    /// Parses the values of a flag, if it has any.
    fn parse_flag(&self, mut texts: Vec<Sourced<String>>) -> Option<Parsed> {
        texts.pop().map(|text| self.parse(text))
    }

    /// Returns the default, which is null if there is none.
    fn default(&self) -> Value {
        Value::Null
    }

    fn range(&self) -> Option<&RangeInclusive<u64>> {
        None
    }
}

fn parse<T: FromStr>(text: Sourced<String>, expected: &str) -> Result<Sourced<T>, Problem> {
    match text.value.parse() {
        Ok(value) => Ok(Sourced::new(value, text.place)),
        Err(_) => Err(text.problem(expected)),
    }
}

fn given_text<'a>(key: &Key, values: &'a impl AsRef<GivenValues>) -> Option<&'a Sourced<String>> {
    match values.as_ref().get(key)? {
        GivenValue::Text(given) => Some(given),
        _ => None,
    }
}

/// The default of a [`Number`]: a function that returns it, or [`NoDefault`].
pub trait NumberDefault: 'static {
    fn get(&self) -> Option<u64>;
}

/// The default of a number that may stay unset.
pub struct NoDefault;

impl NumberDefault for NoDefault {
    fn get(&self) -> Option<u64> {
        None
    }
}

impl NumberDefault for fn() -> u64 {
    fn get(&self) -> Option<u64> {
        Some(self())
    }
}

/// An integer in a range.
pub struct Number<D = fn() -> u64> {
    range: RangeInclusive<u64>,
    default: D,
}

impl<D: NumberDefault> Kind for Number<D> {
    fn read(&self, table: &mut Section<'_, '_>, name: &'static str) -> Option<GivenValue> {
        table.number(name).map(GivenValue::Number)
    }

    fn parse(&self, text: Sourced<String>) -> Parsed {
        parse(text, "expected a non-negative integer").map(GivenValue::Number)
    }

    fn default(&self) -> Value {
        json!(self.default.get())
    }

    fn range(&self) -> Option<&RangeInclusive<u64>> {
        Some(&self.range)
    }
}

impl<D: NumberDefault> Key<Number<D>> {
    pub fn given<'a>(&self, values: &'a impl AsRef<GivenValues>) -> Option<&'a Sourced<u64>> {
        match values.as_ref().get(self)? {
            GivenValue::Number(given) => Some(given),
            _ => None,
        }
    }

    /// Returns the validated value, if one is given.
    pub fn value_if_given<T: TryFrom<u64>>(
        &self,
        check: &mut Validator,
        values: &impl AsRef<GivenValues>,
    ) -> Option<T> {
        let (min, max) = self.kind.range.clone().into_inner();
        Some(check.number(Some(self.given(values)?), min, max, min))
    }
}

impl Key<Number> {
    /// Declares a number. Its default is a function, because many come from the `Default` of the
    /// type that embedders use, or from the machine.
    pub const fn number(
        name: &'static str,
        range: RangeInclusive<u64>,
        default: fn() -> u64,
    ) -> Self {
        Self::new(name, Number { range, default })
    }

    pub fn value<T: TryFrom<u64>>(
        &self,
        check: &mut Validator,
        values: &impl AsRef<GivenValues>,
    ) -> T {
        let (min, max) = self.kind.range.clone().into_inner();
        check.number(self.given(values), min, max, (self.kind.default)())
    }
}

impl Key<Number<NoDefault>> {
    pub const fn optional_number(name: &'static str, range: RangeInclusive<u64>) -> Self {
        let default = NoDefault;
        Self::new(name, Number { range, default })
    }
}

/// A list of integers, each in a range. It is empty by default.
pub struct Numbers {
    range: RangeInclusive<u64>,
}

impl Kind for Numbers {
    fn read(&self, table: &mut Section<'_, '_>, name: &'static str) -> Option<GivenValue> {
        Some(GivenValue::Numbers(table.numbers(name)))
    }

    fn default(&self) -> Value {
        json!([])
    }

    fn range(&self) -> Option<&RangeInclusive<u64>> {
        Some(&self.range)
    }
}

impl Key<Numbers> {
    pub const fn numbers(name: &'static str, range: RangeInclusive<u64>) -> Self {
        Self::new(name, Numbers { range })
    }

    pub fn given<'a>(&self, values: &'a impl AsRef<GivenValues>) -> &'a [Sourced<u64>] {
        match values.as_ref().get(self) {
            Some(GivenValue::Numbers(given)) => given,
            _ => &[],
        }
    }

    pub fn value<T: TryFrom<u64>>(
        &self,
        check: &mut Validator,
        values: &impl AsRef<GivenValues>,
    ) -> Vec<T> {
        let (min, max) = self.kind.range.clone().into_inner();
        let validate = |given| check.number(Some(given), min, max, min);
        self.given(values).iter().map(validate).collect()
    }
}

/// A string, which the code that uses it validates.
pub struct Text {
    default: Option<&'static str>,
}

impl Kind for Text {
    fn default(&self) -> Value {
        json!(self.default)
    }
}

impl Key<Text> {
    pub const fn text(name: &'static str, default: Option<&'static str>) -> Self {
        Self::new(name, Text { default })
    }

    pub fn given<'a>(&self, values: &'a impl AsRef<GivenValues>) -> Option<&'a Sourced<String>> {
        given_text(self, values)
    }

    /// Like `given`, for a setting in which "" means none.
    pub fn non_empty<'a>(
        &self,
        values: &'a impl AsRef<GivenValues>,
    ) -> Option<&'a Sourced<String>> {
        self.given(values).filter(|given| !given.value.is_empty())
    }

    /// Returns the given string without its origin.
    pub fn value_if_given(&self, values: &impl AsRef<GivenValues>) -> Option<String> {
        self.given(values).map(|given| given.value.clone())
    }

    /// Returns the given string as a path.
    pub fn path(&self, values: &impl AsRef<GivenValues>) -> Option<PathBuf> {
        self.given(values).map(|given| PathBuf::from(&given.value))
    }

    /// Returns the given string, or else the default, or else an empty one.
    pub fn value(&self, values: &impl AsRef<GivenValues>) -> String {
        let given = self.given(values).map(|given| &*given.value);
        given.or(self.kind.default).unwrap_or("").to_owned()
    }

    pub fn set_if_absent(&self, values: &mut GivenValues, text: Sourced<String>) {
        if self.given(values).is_none() {
            self.set(values, text);
        }
    }

    /// Replaces the given value.
    pub fn set(&self, values: &mut GivenValues, text: Sourced<String>) {
        values.set(self, GivenValue::Text(text));
    }
}

/// A list of strings, which the code that uses it validates. It is empty by default.
pub struct Texts;

impl Kind for Texts {
    fn read(&self, table: &mut Section<'_, '_>, name: &'static str) -> Option<GivenValue> {
        Some(GivenValue::Texts(table.strings(name)))
    }

    fn parse(&self, text: Sourced<String>) -> Parsed {
        Ok(GivenValue::Texts(text.split_at_commas()))
    }

    fn parse_flag(&self, texts: Vec<Sourced<String>>) -> Option<Parsed> {
        (!texts.is_empty()).then_some(Ok(GivenValue::Texts(texts)))
    }

    fn default(&self) -> Value {
        json!([])
    }
}

impl Key<Texts> {
    pub const fn texts(name: &'static str) -> Self {
        Self::new(name, Texts)
    }

    pub fn given<'a>(&self, values: &'a impl AsRef<GivenValues>) -> &'a [Sourced<String>] {
        match values.as_ref().get(self) {
            Some(GivenValue::Texts(given)) => given,
            _ => &[],
        }
    }

    pub fn push(&self, values: &mut GivenValues, text: Sourced<String>) {
        let mut texts = self.given(values).to_vec();
        texts.push(text);
        values.set(self, GivenValue::Texts(texts));
    }
}

/// `true` or `false`.
pub struct Boolean {
    default: bool,
}

impl Kind for Boolean {
    fn read(&self, table: &mut Section<'_, '_>, name: &'static str) -> Option<GivenValue> {
        table.boolean(name).map(GivenValue::Boolean)
    }

    fn parse(&self, text: Sourced<String>) -> Parsed {
        parse(text, "expected true or false").map(GivenValue::Boolean)
    }

    fn default(&self) -> Value {
        json!(self.default)
    }
}

impl Key<Boolean> {
    pub const fn boolean(name: &'static str, default: bool) -> Self {
        Self::new(name, Boolean { default })
    }

    pub fn given<'a>(&self, values: &'a impl AsRef<GivenValues>) -> Option<&'a Sourced<bool>> {
        match values.as_ref().get(self)? {
            GivenValue::Boolean(given) => Some(given),
            _ => None,
        }
    }

    pub fn value(&self, values: &impl AsRef<GivenValues>) -> bool {
        let given = self.given(values);
        given.map_or(self.kind.default, |given| given.value)
    }
}

/// One of several keywords, each of which stands for a `T`.
pub struct Choice<T: 'static> {
    choices: &'static [(&'static str, T)],
    default: &'static str,
}

impl<T> Kind for Choice<T> {
    fn default(&self) -> Value {
        json!(self.default)
    }
}

impl<T: Copy> Key<Choice<T>> {
    pub const fn choice(
        name: &'static str,
        choices: &'static [(&'static str, T)],
        default: &'static str,
    ) -> Self {
        Self::new(name, Choice { choices, default })
    }

    pub fn given<'a>(&self, values: &'a impl AsRef<GivenValues>) -> Option<&'a Sourced<String>> {
        given_text(self, values)
    }

    pub fn value(&self, check: &mut Validator, values: &impl AsRef<GivenValues>) -> T {
        let Choice { choices, default } = self.kind;
        let (_, default) = choices
            .iter()
            .find(|(keyword, _)| *keyword == default)
            .expect("the default is one of the keywords");
        check.choice(self.given(values), choices, *default)
    }
}

/// A DSCP, by its number or name. There is none by default.
pub struct CodePoint;

impl Kind for CodePoint {
    fn read(&self, table: &mut Section<'_, '_>, name: &'static str) -> Option<GivenValue> {
        table.parsed(name).map(GivenValue::CodePoint)
    }
}

impl Key<CodePoint> {
    pub const fn dscp(name: &'static str) -> Self {
        Self::new(name, CodePoint).listed_as_written()
    }

    pub fn value(&self, values: &impl AsRef<GivenValues>) -> Option<Dscp> {
        match values.as_ref().get(self)? {
            GivenValue::CodePoint(given) => Some(given.value),
            _ => None,
        }
    }
}

/// A value of any type, which the code that uses it validates. There is none by default.
pub struct Json;

impl Kind for Json {
    fn read(&self, table: &mut Section<'_, '_>, name: &'static str) -> Option<GivenValue> {
        table.json(name).map(GivenValue::Json)
    }
}

impl Key<Json> {
    pub const fn json(name: &'static str) -> Self {
        Self::new(name, Json)
    }

    pub fn given<'a>(&self, values: &'a impl AsRef<GivenValues>) -> Option<&'a Sourced<Value>> {
        match values.as_ref().get(self)? {
            GivenValue::Json(given) => Some(given),
            _ => None,
        }
    }
}

/// A value with a syntax of its own, which its feature reads and holds.
pub struct Custom;

impl Kind for Custom {
    fn read(&self, table: &mut Section<'_, '_>, name: &'static str) -> Option<GivenValue> {
        table.allow(name);
        None
    }
}

impl Key<Custom> {
    pub const fn custom(name: &'static str) -> Self {
        Self::new(name, Custom).listed_as_written()
    }
}
