//! [`KeyValue`]: converts a TOML value to the type of its key, in any form that has one meaning.

use core::fmt;

use serde::de::value::SeqDeserializer;
use serde::de::{self, DeserializeSeed, Deserializer, Expected, IntoDeserializer, MapAccess, Unexpected, Visitor};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::toml::place;
use super::units::Unit;

/// A value of a file, with its key.
#[derive(Clone)]
pub(super) struct KeyValue<'a> {
    value: &'a Spanned<DeValue<'a>>,
    /// The key with its sections, as in `log.capacity_mib`. Empty for the whole file.
    key: String,
}

/// The reason why a value does not fit its key.
#[derive(Debug, Default, thiserror::Error)]
#[error("{message}")]
pub(super) struct ValueError {
    pub(super) message: String,
    /// Position in the file. `None` as long as `message` lacks the key, and for the whole file.
    pub(super) offset: Option<usize>,
    /// A key that `section` does not declare, and that may belong to another section.
    pub(super) foreign_key: Option<String>,
    pub(super) section: String,
    /// The keys that `section` declares, if the error is an unknown key.
    pub(super) known_keys: &'static [&'static str],
    /// The key that a table lacks.
    missing_key: Option<&'static str>,
}

impl<'a> KeyValue<'a> {
    pub(super) fn root(value: &'a Spanned<DeValue<'a>>) -> KeyValue<'a> {
        KeyValue { value, key: String::new() }
    }

    fn child(&self, name: &str, value: &'a Spanned<DeValue<'a>>) -> KeyValue<'a> {
        let dot = if self.key.is_empty() { "" } else { "." };
        KeyValue { value, key: format!("{}{dot}{}", self.key, name.escape_debug()) }
    }

    /// Adds the key and the value to an error that lacks them.
    fn locate(&self, mut error: ValueError) -> ValueError {
        if error.offset.is_some() {
            return error;
        }
        error.message = match (error.missing_key, self.value.get_ref()) {
            (Some(key), _) => format!("missing field `{key}`; add it {}", place(&self.key)),
            (None, DeValue::String(text)) => format!("{} is {text:?}; {}", self.key, error.message),
            (None, DeValue::Integer(number)) => format!("{} is {number}; {}", self.key, error.message),
            (None, DeValue::Float(number)) => format!("{} is {number}; {}", self.key, error.message),
            (None, DeValue::Boolean(truth)) => format!("{} is {truth}; {}", self.key, error.message),
            (None, DeValue::Datetime(time)) => format!("{} is {time}; {}", self.key, error.message),
            (None, DeValue::Array(_)) => format!("{} is a list; {}", self.key, error.message),
            (None, DeValue::Table(_)) => format!("{} is a table; {}", self.key, error.message),
        };
        error.offset = (!self.key.is_empty()).then(|| self.value.span().start);
        error
    }

    fn reject(&self, advice: impl fmt::Display) -> ValueError {
        self.locate(de::Error::custom(advice))
    }

    fn text(&self) -> Result<&'a str, ValueError> {
        self.value.get_ref().as_str().ok_or_else(|| self.reject("give text in quotes"))
    }

    fn table(&self) -> Result<&'a DeTable<'a>, ValueError> {
        self.value.get_ref().as_table().ok_or_else(|| self.reject("give a table with keys and values"))
    }

    fn number(&self, max: u64) -> Result<u64, ValueError> {
        let unit = Unit::of_key(&self.key);
        let number = match self.value.get_ref() {
            DeValue::Integer(number) => u64::from_str_radix(number.as_str(), number.radix()).map_err(|_| unit.advice()),
            DeValue::Float(number) => unit.parse(number.as_str()),
            DeValue::String(text) => unit.parse(text),
            _ => Err(unit.advice()),
        };
        match number {
            Ok(number) if number <= max => Ok(number),
            Ok(_) => Err(self.reject("that is too large; see the range in docs/configuration.md")),
            Err(advice) => Err(self.reject(advice)),
        }
    }

    fn visit_table<'de, V: Visitor<'de>>(&self, table: &'a DeTable<'a>, visitor: V) -> Result<V::Value, ValueError> {
        let entries = table.iter().map(|(name, value)| (&**name.get_ref(), self.child(name.get_ref(), value)));
        visitor.visit_map(TableEntries { entries, value: None }).map_err(|error| self.locate(error))
    }
}

/// The entries of a table, and the value of the key that was read last.
struct TableEntries<'a, I> {
    entries: I,
    value: Option<KeyValue<'a>>,
}

impl<'de, 'a, I: Iterator<Item = (&'a str, KeyValue<'a>)>> MapAccess<'de> for TableEntries<'a, I> {
    type Error = ValueError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, ValueError> {
        let Some((name, value)) = self.entries.next() else { return Ok(None) };
        self.value = Some(value);
        seed.deserialize(name.into_deserializer()).map(Some)
    }

    /// A type may reject its value after reading it, so the error gets its key here.
    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, ValueError> {
        let value = self.value.take().expect("a key precedes its value");
        seed.deserialize(value.clone()).map_err(|error| value.locate(error))
    }
}

macro_rules! unsigned {
    ($($method:ident: $type:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
            visitor.visit_u64(self.number(<$type>::MAX.into())?).map_err(|error| self.locate(error))
        }
    )*};
}

impl<'de> Deserializer<'de> for KeyValue<'_> {
    type Error = ValueError;

    unsigned!(deserialize_u8: u8, deserialize_u16: u16, deserialize_u32: u32, deserialize_u64: u64);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let result = match self.value.get_ref() {
            DeValue::String(text) => visitor.visit_str(text),
            DeValue::Boolean(truth) => visitor.visit_bool(*truth),
            DeValue::Integer(number) if let Ok(number) = i64::from_str_radix(number.as_str(), number.radix()) => {
                visitor.visit_i64(number)
            }
            DeValue::Array(_) => return self.deserialize_seq(visitor),
            DeValue::Table(table) => self.visit_table(table, visitor),
            _ => Err(de::Error::invalid_type(Unexpected::Other("value"), &visitor)),
        };
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let word = self.value.get_ref().as_str().unwrap_or_default().trim().to_ascii_lowercase();
        match (self.value.get_ref().as_bool(), word.as_str()) {
            (Some(true), _) | (_, "true" | "yes" | "on") => visitor.visit_bool(true),
            (Some(false), _) | (_, "false" | "no" | "off") => visitor.visit_bool(false),
            _ => Err(self.reject("give true or false")),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_str(self.text()?).map_err(|error| self.locate(error))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_newtype_struct(self)
    }

    /// A single value stands for a list of one.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let values = self.value.get_ref().as_array().map_or(core::slice::from_ref(self.value), |values| values);
        let items = values.iter().map(|value| KeyValue { value, key: self.key.clone() });
        visitor.visit_seq(SeqDeserializer::new(items)).map_err(|error| self.locate(error))
    }

    /// A key that was appended to the file lands in its last section, which may accept any name.
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let table = self.table()?;
        self.visit_table(table, visitor).map_err(|error| {
            let entry =
                table.iter().find(|(_, value)| !value.get_ref().is_table() && error.offset == Some(value.span().start));
            match entry {
                Some((name, _)) => {
                    ValueError { foreign_key: Some(name.get_ref().to_string()), section: self.key.clone(), ..error }
                }
                None => error,
            }
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        known_keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        let table = self.table()?;
        let Some(unknown) = table.keys().find(|name| !known_keys.contains(&&**name.get_ref())) else {
            return self.visit_table(table, visitor);
        };
        let (name, known) = (unknown.get_ref(), known_keys.join("`, `"));
        Err(ValueError {
            message: format!("unknown field `{}` {}; expected one of `{known}`", name.escape_debug(), place(&self.key)),
            offset: Some(unknown.span().start),
            foreign_key: Some(name.to_string()),
            section: self.key,
            known_keys,
            missing_key: None,
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        choices: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        let word = self.value.get_ref().as_str().unwrap_or_default().trim();
        match choices.iter().find(|choice| choice.eq_ignore_ascii_case(word)) {
            Some(choice) => visitor.visit_enum(choice.into_deserializer()),
            None => Err(self.reject(format_args!("choose from \"{}\"", choices.join("\", \"")))),
        }
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, ValueError> for KeyValue<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl de::Error for ValueError {
    fn custom<T: fmt::Display>(message: T) -> ValueError {
        // The standard library's parsers give no advice.
        let message = match message.to_string().as_str() {
            "invalid socket address syntax" => "give an IP address and a port, as in \"127.0.0.1:9464\"".to_owned(),
            "invalid IPv4 address syntax" => "give an IPv4 address, as in \"10.9.0.2\"".to_owned(),
            other => other.to_owned(),
        };
        ValueError { message, ..ValueError::default() }
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> ValueError {
        de::Error::custom(format_args!("give {expected}"))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> ValueError {
        de::Error::invalid_type(found, expected)
    }

    fn missing_field(key: &'static str) -> ValueError {
        ValueError { missing_key: Some(key), ..ValueError::default() }
    }
}
