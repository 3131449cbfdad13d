//! Generates arbitrary messages from fuzzer input through serde, so that no list of examples has to
//! be maintained.

use serde::de::value::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, Error as _, IntoDeserializer, MapAccess,
    SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserializer, forward_to_deserialize_any};

use crate::input::Input;

/// Draws the number for a field, given as the names of its struct and of the field itself.
pub(crate) type Numbers<'a> = &'a dyn Fn((&str, &str), &mut Input<'_>) -> u64;

/// A deserializer that generates a value of any deserializable type.
pub(crate) struct Generator<'a, 'b> {
    input: &'a mut Input<'b>,
    numbers: Numbers<'a>,
    /// The innermost named field that is being generated. An enum variant has no struct name.
    field: (&'static str, &'static str),
    /// Names of the chosen enum variants, outermost first.
    pub(crate) variants: Vec<&'static str>,
}

impl<'a, 'b> Generator<'a, 'b> {
    pub(crate) fn new(input: &'a mut Input<'b>, numbers: Numbers<'a>) -> Self {
        Self {
            input,
            numbers,
            field: ("", ""),
            variants: Vec::new(),
        }
    }

    pub(crate) fn generate<T: DeserializeOwned>(&mut self) -> T {
        T::deserialize(self).expect("every message type can be generated")
    }

    fn number(&mut self) -> u64 {
        (self.numbers)(self.field, self.input)
    }
}

/// Generates a given number of sequence elements or map entries. For an enum, the number is the
/// variant index.
struct Items<'d, 'a, 'b>(&'d mut Generator<'a, 'b>, usize);

/// Generates the remaining fields of the struct with the given name.
struct Fields<'d, 'a, 'b>(
    &'d mut Generator<'a, 'b>,
    &'static str,
    &'static [&'static str],
);

/// Implements the `Deserializer` methods for simple types.
macro_rules! draw {
    ($($method:ident: $visit:ident($draw:ident => $value:expr);)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let $draw = self;
            visitor.$visit($value)
        }
    )+};
}

impl<'de> Deserializer<'de> for &mut Generator<'_, '_> {
    type Error = Error;

    draw! {
        deserialize_bool: visit_bool(draw => draw.input.byte() % 2 == 1);
        deserialize_u8: visit_u8(draw => draw.number() as u8);
        deserialize_u16: visit_u16(draw => draw.number() as u16);
        deserialize_u32: visit_u32(draw => draw.number() as u32);
        deserialize_u64: visit_u64(draw => draw.number());
        deserialize_i32: visit_i32(draw => draw.number() as i32);
        deserialize_string: visit_string(draw => "a".repeat(draw.input.below(9)));
        deserialize_seq: visit_seq(draw => { let count = draw.input.below(3); Items(draw, count) });
        deserialize_map: visit_map(draw => { let count = draw.input.below(3); Items(draw, count) });
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("no message contains this type"))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.input.byte() % 2 {
            0 => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, v: V) -> Result<V::Value, Error> {
        v.visit_seq(Items(self, count))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Fields(self, name, fields))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let chosen = self.input.below(variants.len());
        self.variants.push(variants[chosen]);
        visitor.visit_enum(Items(self, chosen))
    }

    forward_to_deserialize_any! {
        i8 i16 i64 i128 u128 f32 f64 char str bytes byte_buf unit unit_struct tuple_struct
        identifier ignored_any
    }
}

impl<'de> SeqAccess<'de> for Items<'_, '_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(left) = self.1.checked_sub(1) else {
            return Ok(None);
        };
        self.1 = left;
        seed.deserialize(&mut *self.0).map(Some)
    }
}

impl<'de> SeqAccess<'de> for Fields<'_, '_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let field = self.2.split_off_first().copied().unwrap_or_default();
        let outer = std::mem::replace(&mut self.0.field, (self.1, field));
        let value = seed.deserialize(&mut *self.0);
        self.0.field = outer;
        value.map(Some)
    }
}

impl<'de> MapAccess<'de> for Items<'_, '_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, k: K) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(k)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, value: T) -> Result<T::Value, Error> {
        value.deserialize(&mut *self.0)
    }
}

impl<'de> EnumAccess<'de> for Items<'_, '_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        let chosen = seed.deserialize((self.1 as u32).into_deserializer());
        Ok((chosen?, self))
    }
}

impl<'de> VariantAccess<'de> for Items<'_, '_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.0)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, v: V) -> Result<V::Value, Error> {
        v.visit_seq(Items(self.0, count))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Fields(self.0, "", fields))
    }
}
