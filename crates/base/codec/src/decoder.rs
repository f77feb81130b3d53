//! A type-directed serde deserializer on top of the crate `rmp`.
//!
//! rmp-serde's deserializer offers each kind of MessagePack value to each type, so all of it is
//! compiled again for each struct and each list of field names. This one reads only the kind that
//! the type asks for, in functions that are not generic. It leaves rare kinds to rmp-serde.
//!
//! A recursive type must nest through an enum, whose depth is limited. rmp-serde limits the depth of
//! unknown fields.

use rmp::Marker;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use crate::DecodeError;

type Result<T> = std::result::Result<T, DecodeError>;

/// Far more than any command has, and far less than fills a stack.
const MAX_ENUM_DEPTH: u8 = 32;

pub(crate) struct Decoder<'de> {
    unread: &'de [u8],
    enum_depth: u8,
}

/// The elements of an array, or the entries of a map.
struct Elements<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    remaining: u32,
}

/// A variant of an enum: its name, or a map from its name to its content.
struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    has_content: bool,
}

impl<'de> Decoder<'de> {
    pub(crate) fn new(bytes: &'de [u8]) -> Self {
        Self { unread: bytes, enum_depth: 0 }
    }

    /// Consumes `marker` if it comes next.
    fn skip(&mut self, marker: Marker) -> bool {
        let Some(rest) = self.unread.strip_prefix(&[marker.to_u8()]) else { return false };
        self.unread = rest;
        true
    }

    fn read_bool(&mut self) -> Result<bool> {
        Ok(rmp::decode::read_bool(&mut self.unread)?)
    }

    fn read_unsigned(&mut self) -> Result<u64> {
        Ok(rmp::decode::read_int(&mut self.unread)?)
    }

    fn read_signed(&mut self) -> Result<i64> {
        Ok(rmp::decode::read_int(&mut self.unread)?)
    }

    fn read_str(&mut self) -> Result<&'de str> {
        let length = rmp::decode::read_str_len(&mut self.unread)?;
        let bytes = self.unread.split_off(..usize::try_from(length)?);
        Ok(str::from_utf8(bytes.ok_or_else(|| DecodeError::custom("a string is cut short"))?)?)
    }

    fn begin_array(&mut self) -> Result<Elements<'_, 'de>> {
        Ok(Elements { remaining: rmp::decode::read_array_len(&mut self.unread)?, decoder: self })
    }

    fn begin_map(&mut self) -> Result<Elements<'_, 'de>> {
        Ok(Elements { remaining: rmp::decode::read_map_len(&mut self.unread)?, decoder: self })
    }
}

/// Defines methods that pass the result of `$read` to the visitor, which checks its range.
macro_rules! scalars {
    ($read:ident => $visit:ident: $($method:ident)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.$read()?)
        }
    )+};
}

macro_rules! forward_to_rmp_serde {
    ($($method:ident)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            rmp_serde::Deserializer::new(&mut self.unread).$method(visitor)
        }
    )+};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = DecodeError;

    scalars!(read_bool => visit_bool: deserialize_bool);
    scalars!(read_unsigned => visit_u64: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    scalars!(read_signed => visit_i64: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    scalars!(read_str => visit_borrowed_str: deserialize_str deserialize_string deserialize_identifier);
    forward_to_rmp_serde! {
        deserialize_any deserialize_ignored_any deserialize_unit deserialize_char deserialize_bytes
        deserialize_byte_buf deserialize_f32 deserialize_f64 deserialize_i128 deserialize_u128
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.skip(Marker::Null) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        rmp_serde::Deserializer::new(&mut self.unread).deserialize_unit_struct(name, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let mut elements = self.begin_array()?;
        let value = visitor.visit_seq(&mut elements)?;
        elements.finish()?;
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let mut entries = self.begin_map()?;
        let value = visitor.visit_map(&mut entries)?;
        entries.finish()?;
        Ok(value)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        if self.enum_depth == MAX_ENUM_DEPTH {
            return Err(DecodeError::DepthLimitExceeded);
        }
        self.enum_depth += 1;
        let has_content = self.skip(Marker::FixMap(1));
        let value = visitor.visit_enum(Variant { has_content, decoder: &mut *self });
        self.enum_depth -= 1;
        value
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl Elements<'_, '_> {
    fn finish(self) -> Result<()> {
        match self.remaining {
            0 => Ok(()),
            surplus => Err(DecodeError::custom(format!("{surplus} more elements than expected"))),
        }
    }
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = DecodeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        Ok(Some(seed.deserialize(&mut *self.decoder)?))
    }

    /// The input may claim any length, but each element takes at least a byte.
    fn size_hint(&self) -> Option<usize> {
        Some(usize::try_from(self.remaining).ok()?.min(self.decoder.unread.len()))
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = DecodeError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }
}

impl<'a, 'de> Variant<'a, 'de> {
    fn content(self) -> Result<&'a mut Decoder<'de>> {
        if !self.has_content {
            return Err(DecodeError::custom("a variant lacks its content"));
        }
        Ok(self.decoder)
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = DecodeError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(&mut *self.decoder)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = DecodeError;

    fn unit_variant(self) -> Result<()> {
        if self.has_content { <()>::deserialize(self.decoder) } else { Ok(()) }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.content()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value> {
        self.content()?.deserialize_map(visitor)
    }
}
