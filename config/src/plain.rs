//! Conversions between a validated [`Value`] and the Rust type that stores a setting.
//!
//! Each type has one conversion in each direction, so that printing a setting and parsing it back gives the same value.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use url::Url;

use crate::settings::{Devices, KvDtype, LogFormat, Strategy};
use crate::value::{Rate, Value};

/// A type that stores a setting.
pub(crate) trait Plain: Sized {
    /// Converts a setting to the parsed `Value` that converts back to `self`.
    fn to_value(&self) -> Value;
    /// Converts a parsed value to a setting; `None` if the value has the wrong type, which the key table's test rules out.
    fn from_value(value: &Value) -> Option<Self>;
}

/// A number of bytes; differs from a count only in how it is displayed.
pub(crate) struct ByteCount(pub(crate) u64);

macro_rules! plain {
    ($kept:ty, $variant:ident) => {
        impl Plain for $kept {
            fn to_value(&self) -> Value {
                Value::$variant(Clone::clone(self))
            }
            fn from_value(value: &Value) -> Option<Self> {
                match value {
                    Value::$variant(inner) => Some(Clone::clone(inner)),
                    _ => None,
                }
            }
        }
    };
}

plain!(bool, Flag);
plain!(u64, Count);
plain!(f64, Ratio);
plain!(Duration, Time);
plain!(Rate, Rate);
plain!(SocketAddr, Address);
plain!(IpAddr, Host);
plain!(PathBuf, Path);
plain!(String, Text);
plain!(Vec<String>, List);

impl Plain for u32 {
    fn to_value(&self) -> Value {
        Value::Count(u64::from(*self))
    }
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Count(count) | Value::Bytes(count) => Self::try_from(*count).ok(),
            _ => None,
        }
    }
}

macro_rules! small_count {
    ($($kept:ty),*) => {$(
        impl Plain for $kept {
            fn to_value(&self) -> Value {
                Value::Count(u64::from(*self))
            }
            fn from_value(value: &Value) -> Option<Self> {
                match value {
                    Value::Count(count) => Self::try_from(*count).ok(),
                    _ => None,
                }
            }
        }
    )*};
}

small_count!(u8, u16);

impl Plain for ByteCount {
    fn to_value(&self) -> Value {
        Value::Bytes(self.0)
    }
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Count(bytes) | Value::Bytes(bytes) => Some(Self(*bytes)),
            _ => None,
        }
    }
}

impl<T: Plain> Plain for Option<T> {
    fn to_value(&self) -> Value {
        self.as_ref().map_or(Value::Absent, Plain::to_value)
    }
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Absent => Some(None),
            value => T::from_value(value).map(Some),
        }
    }
}

impl Plain for Url {
    fn to_value(&self) -> Value {
        Value::Text(self.as_str().to_owned())
    }
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) => Self::parse(text).ok(),
            _ => None,
        }
    }
}

impl Plain for Vec<IpNet> {
    fn to_value(&self) -> Value {
        Value::List(self.iter().map(ToString::to_string).collect())
    }
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::List(items) => items.iter().map(|item| item.parse().ok()).collect(),
            _ => None,
        }
    }
}

impl Plain for Vec<PathBuf> {
    fn to_value(&self) -> Value {
        Value::List(self.iter().map(|path| path.display().to_string()).collect())
    }
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::List(items) => Some(items.iter().map(PathBuf::from).collect()),
            _ => None,
        }
    }
}

impl Plain for Devices {
    fn to_value(&self) -> Value {
        match self {
            Self::Auto => Value::Text("auto".to_owned()),
            Self::Count(count) => count.to_value(),
        }
    }
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(_) => Some(Self::Auto),
            value => u32::from_value(value).map(Self::Count),
        }
    }
}

impl Plain for Strategy {
    fn to_value(&self) -> Value {
        Value::Text(self.name().to_owned())
    }
    fn from_value(value: &Value) -> Option<Self> {
        let Value::Text(text) = value else {
            return None;
        };
        Self::named(text)
    }
}

impl Plain for KvDtype {
    fn to_value(&self) -> Value {
        Value::Text(self.name().to_owned())
    }
    fn from_value(value: &Value) -> Option<Self> {
        let Value::Text(text) = value else {
            return None;
        };
        [Self::F32, Self::F16, Self::Bf16]
            .into_iter()
            .find(|dtype| dtype.name() == text)
    }
}

impl Plain for LogFormat {
    fn to_value(&self) -> Value {
        let name = match self {
            Self::Auto => "auto",
            Self::Text => "text",
            Self::Json => "json",
        };
        Value::Text(name.to_owned())
    }
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) if text == "auto" => Some(Self::Auto),
            Value::Text(text) if text == "text" => Some(Self::Text),
            Value::Text(text) if text == "json" => Some(Self::Json),
            _ => None,
        }
    }
}
