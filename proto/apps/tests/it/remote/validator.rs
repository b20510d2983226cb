//! Validates JSON against the schema of webhook applications. It implements the keywords of JSON
//! Schema 2020-12 that the schema uses, and panics at any other. The tests in
//! `cluster-tests/tests/it/json_schema.rs` compare it with an independent validator.

use regex_lite::Regex;
use serde_json::{Map, Value, json};

pub(super) const SCHEMA: &str = include_str!("../../../../../docs/api/exchange.schema.json");

/// Returns a schema that, unlike the published one, rejects undescribed fields of events.
pub(super) fn closed_schema() -> Value {
    let mut schema: Value = serde_json::from_str(SCHEMA).unwrap();
    for open in [
        "event",
        "cdr",
        "cdr/properties/legs/items",
        "prompt_failure",
    ] {
        let object = schema.pointer_mut(&format!("/$defs/{open}")).unwrap();
        object["unevaluatedProperties"] = json!(false);
    }
    schema
}

/// Returns the first error of each value, if any, against a definition of the closed schema.
pub(super) fn validation_errors(definition: &str, values: &[Value]) -> Vec<Option<String>> {
    let root = closed_schema();
    let check = |value| Validator(&root).check(&root["$defs"][definition], value);
    values.iter().map(check).map(Result::err).collect()
}

/// The names of the properties that a schema has evaluated, or the first error.
type Outcome = Result<Vec<String>, String>;

/// Holds the root schema, to which references point.
pub(super) struct Validator<'a>(pub(super) &'a Value);

impl Validator<'_> {
    pub(super) fn check(&self, schema: &Value, value: &Value) -> Outcome {
        if let Value::Bool(is_allowed) = schema {
            return is_allowed
                .then(Vec::new)
                .ok_or_else(|| format!("{value} is not allowed"));
        }

        let mut evaluated = Vec::new();
        for (keyword, argument) in schema.as_object().expect("a schema") {
            let mut matches = |schema: &Value| {
                let outcome = self.check(schema, value);
                outcome.map(|names| evaluated.extend(names)).is_ok()
            };
            let is_valid = match keyword.as_str() {
                "$ref" => {
                    let target = self.0.pointer(&argument.as_str().unwrap()[1..]).unwrap();
                    evaluated.extend(self.check(target, value)?);
                    true
                }
                "anyOf" | "oneOf" => {
                    let count = items(argument).filter(|option| matches(option)).count();
                    count == 1 || (count > 1 && keyword == "anyOf")
                }
                "if" => !matches(argument) || matches(&schema["then"]),
                "not" => self.check(argument, value).is_err(),
                "items" => items(value).all(|item| self.check(argument, item).is_ok()),
                "dependentSchemas" => dependents(argument, value).all(matches),
                // `check_properties` applies these.
                "properties"
                | "propertyNames"
                | "additionalProperties"
                | "unevaluatedProperties" => true,
                "$schema" | "$defs" | "title" | "description" | "then" => true,
                _ => satisfies(keyword, argument, value),
            };
            if !is_valid {
                return Err(format!("{value} violates `{keyword}`"));
            }
        }

        match value {
            Value::Object(object) => self.check_properties(schema, object, evaluated),
            _ => Ok(evaluated),
        }
    }

    fn check_properties(
        &self,
        schema: &Value,
        object: &Map<String, Value>,
        mut evaluated: Vec<String>,
    ) -> Outcome {
        for (name, value) in object {
            if let Some(names) = schema.get("propertyNames") {
                self.check(names, &json!(name))?;
            }
            let unevaluated = schema
                .get("unevaluatedProperties")
                .filter(|_| !evaluated.contains(name));
            let additional = schema.get("additionalProperties").or(unevaluated);
            if let Some(property) = schema["properties"].get(name).or(additional) {
                self.check(property, value)
                    .map_err(|error| format!("{name}: {error}"))?;
                evaluated.push(name.clone());
            }
        }
        Ok(evaluated)
    }
}

/// Applies a keyword that has no subschema. Most keywords ignore values of other types.
fn satisfies(keyword: &str, argument: &Value, value: &Value) -> bool {
    let (number, count) = (value.as_f64(), value.as_array().map(Vec::len));
    let length = value.as_str().map(|text| text.chars().count());
    let limit = || usize::try_from(argument.as_u64().unwrap()).unwrap();
    let has_all = |names| items(names).all(|name| value.get(name.as_str().unwrap()).is_some());
    match keyword {
        "type" => has_type(value, argument),
        "const" => value == argument,
        "enum" => items(argument).any(|option| option == value),
        "minimum" => number.is_none() || number >= argument.as_f64(),
        "maximum" => number.is_none() || number <= argument.as_f64(),
        "minLength" => length.is_none_or(|length| length >= limit()),
        "maxLength" => length.is_none_or(|length| length <= limit()),
        "minItems" => count.is_none_or(|count| count >= limit()),
        "maxItems" => count.is_none_or(|count| count <= limit()),
        "uniqueItems" if *argument == true => {
            items(value).all(|item| items(value).filter(|other| *other == item).count() == 1)
        }
        "pattern" => {
            let pattern = Regex::new(argument.as_str().unwrap()).unwrap();
            value.as_str().is_none_or(|text| pattern.is_match(text))
        }
        "required" => !value.is_object() || has_all(argument),
        "dependentRequired" => dependents(argument, value).all(has_all),
        _ => panic!("the keyword {keyword} is not implemented"),
    }
}

fn has_type(value: &Value, expected: &Value) -> bool {
    match value {
        _ if expected.is_array() => items(expected).any(|name| has_type(value, name)),
        Value::Null => expected == "null",
        Value::Bool(_) => expected == "boolean",
        Value::Number(number) => {
            expected == "number" || (expected == "integer" && !number.is_f64())
        }
        Value::String(_) => expected == "string",
        Value::Array(_) => expected == "array",
        Value::Object(_) => expected == "object",
    }
}

/// Returns the items of an array, and nothing for any other value.
fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the entries of `by_name` whose names are properties of `value`.
fn dependents<'a>(by_name: &'a Value, value: &Value) -> impl Iterator<Item = &'a Value> {
    let entries = by_name.as_object().unwrap().iter();
    entries.filter_map(|(name, entry)| value.get(name).map(|_| entry))
}
