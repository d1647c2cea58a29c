//! Golden tests for the messages between nodes. `cluster/golden.txt` has one line for each sample: its name, and its bytes in
//! hexadecimal. The crates inside `cluster/` include this file too.
//!
//! Samples are generated from a type's `Deserialize`: one for every variant of every enum in it, each with all options and
//! collections filled and with all of them empty. A value depends on the names of the fields that lead to it, so two fields that
//! are swapped are noticed in the positional encoding too.
//!
//! To add a message, call [`check`] in a test and run that with `ULTRAKV_WRITE_GOLDEN=1`, which appends the missing lines and
//! changes none. If a message changes in a way that released nodes can read, keep its old lines with `@old` after their names.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Expected, IntoDeserializer,
    VariantAccess, Visitor,
};

/// Asserts that every sample of `T` is encoded as its golden bytes, and that all golden bytes under `name` survive decoding.
pub(crate) fn check<T: DeserializeOwned>(
    name: &str,
    encode: fn(&T) -> Result<Vec<u8>, rmp_serde::encode::Error>,
) {
    let search = RefCell::new(Search::default());
    let mut samples: Vec<(String, Vec<u8>)> = Vec::new();
    loop {
        for (is_filled, suffix) in [(true, ""), (false, "/empty")] {
            let sampler = Sampler {
                search: &search,
                path: 0,
                is_filled,
            };
            let bytes = encode(&T::deserialize(sampler).unwrap()).unwrap();
            if samples.iter().all(|(_, known)| *known != bytes) {
                samples.push((
                    format!("{name}{}{suffix}", search.borrow().now.label),
                    bytes,
                ));
            }
        }
        let mut search = search.borrow_mut();
        let Some(next) = search.pending.pop_front() else {
            break;
        };
        search.now = next;
    }
    compare(name, &samples);
    check_decoding(name, encode);
}

/// Asserts that all golden bytes under `name` survive decoding. It serves alone for a type that refuses arbitrary samples.
pub(crate) fn check_decoding<T: DeserializeOwned>(
    name: &str,
    encode: fn(&T) -> Result<Vec<u8>, rmp_serde::encode::Error>,
) {
    let lines = compare(name, &[]);
    assert!(!lines.is_empty(), "{name} has no golden bytes");
    for (label, golden) in lines {
        let decoded: T = rmp_serde::from_slice(&golden).expect(&label);
        assert_eq!(encode(&decoded).unwrap(), golden, "{label}");
    }
}

/// Asserts that bytes in a format other than MessagePack are their golden bytes.
pub(crate) fn check_bytes(name: &str, bytes: &[u8]) {
    compare(name, &[(name.to_owned(), bytes.to_vec())]);
}

/// Compares samples with their lines, and returns all lines under `name`.
fn compare(name: &str, samples: &[(String, Vec<u8>)]) -> BTreeMap<String, Vec<u8>> {
    let folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let mut files = folders.map(|folder| folder.join("golden.txt"));
    let file = files.find(|file| file.exists()).unwrap();
    let mut lines = BTreeMap::new();
    for line in fs::read_to_string(&file).unwrap().lines() {
        let (label, hex) = line.split_once(' ').unwrap();
        if label.split(['/', '@']).next() == Some(name) {
            let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
            lines.insert(label.to_owned(), bytes);
        }
    }
    for (label, bytes) in samples {
        if let Some(golden) = lines.get(label) {
            let [now, golden] = [bytes, golden].map(|bytes| bytes.escape_ascii().to_string());
            assert_eq!(now, golden, "{label} differs from the released encoding");
        } else {
            let may_write = std::env::var_os("ULTRAKV_WRITE_GOLDEN").is_some();
            assert!(may_write, "{label} is new: run with ULTRAKV_WRITE_GOLDEN=1");
            let hex: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let line = format!("{label} {}\n", hex.concat());
            let mut file = File::options().append(true).open(&file).unwrap();
            file.write_all(line.as_bytes()).unwrap();
        }
    }
    lines
}

type Names = &'static [&'static str];

/// The variants of one sample, by the paths of their enums. Any other enum takes its first variant.
#[derive(Clone, Default)]
struct Choices {
    variants: BTreeMap<u64, &'static str>,
    label: String,
}

/// A breadth-first search that visits every variant once.
#[derive(Default)]
struct Search {
    now: Choices,
    pending: VecDeque<Choices>,
    enums: BTreeSet<(&'static str, Names)>,
}

/// A deserializer that invents the value at one path.
#[derive(Clone, Copy)]
struct Sampler<'a> {
    search: &'a RefCell<Search>,
    /// A hash of the names from the message to the value.
    path: u64,
    is_filled: bool,
}

impl Sampler<'_> {
    fn child(self, name: impl ToString) -> Self {
        let fnv = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        let path = name.to_string().bytes().fold(!self.path, fnv);
        Self { path, ..self }
    }

    /// Derives a 7-bit sample value from the path, which MessagePack writes as one byte.
    fn byte(self) -> u8 {
        u8::try_from(self.path % 127).unwrap()
    }

    fn items(self, count: usize) -> impl Iterator<Item = Self> {
        (0..count).map(move |index| self.child(index))
    }
}

/// Defines the deserializer's integer methods. Samples need the full width of their type, so that a narrower type is noticed.
macro_rules! numbers {
    ($($method:ident $visit:ident $type:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(<$type>::MAX - <$type>::from(self.byte()))
        }
    )*};
}

impl<'de> Deserializer<'de> for Sampler<'_> {
    type Error = Error;

    numbers!(deserialize_u16 visit_u16 u16, deserialize_u32 visit_u32 u32, deserialize_u64 visit_u64 u64);

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 f32 char str string byte_buf unit unit_struct identifier ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(self.byte().to_string())
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.is_filled)
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.byte())
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(f64::from(self.byte()) / 3.0)
    }

    /// Produces a sample byte string: 16 bytes for an id, and 32 for digests and packed lists.
    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let expected: &dyn Expected = &visitor;
        let is_id = expected.to_string().contains("16 bytes");
        let bytes = self.items(if is_id { 16 } else { 32 }).map(Self::byte);
        visitor.visit_bytes(&bytes.collect::<Vec<_>>())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_filled {
            visitor.visit_some(self)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(self.is_filled.into(), visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let pair = self.is_filled.then(|| (self.child(0), self.child(1)));
        visitor.visit_map(MapDeserializer::new(pair.into_iter()))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(self.items(count)))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.struct_variant(fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut search = self.search.borrow_mut();
        let (first, others) = variants.split_first().unwrap();
        if search.enums.insert((name, variants)) {
            for variant in others {
                let mut choices = search.now.clone();
                choices.variants.insert(self.path, variant);
                choices.label = format!("{}/{name}.{variant}", choices.label);
                search.pending.push_back(choices);
            }
        }
        let variant = *search.now.variants.get(&self.path).unwrap_or(first);
        drop(search);
        visitor.visit_enum(Variant(variant, self.child(variant)))
    }
}

impl IntoDeserializer<'_> for Sampler<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

struct Variant<'a>(&'static str, Sampler<'a>);

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Sampler<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Sampler<'a>), Error> {
        let name = IntoDeserializer::<Error>::into_deserializer(self.0);
        Ok((seed.deserialize(name)?, self.1))
    }
}

impl<'de> VariantAccess<'de> for Sampler<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        let values = fields.iter().map(|field| self.child(field));
        visitor.visit_seq(SeqDeserializer::new(values))
    }
}
