//! Conversions between fencing tokens and integers, serde's data model and SQL values.

use super::Token;
use crate::base::error::{Error, ErrorKind, Result};

impl From<Token> for u64 {
    fn from(token: Token) -> u64 {
        token.0
    }
}

impl From<Token> for i64 {
    fn from(token: Token) -> i64 {
        // A token is below 2^63, so the result is never negative.
        token.0.cast_signed()
    }
}

impl TryFrom<u64> for Token {
    type Error = Error;

    fn try_from(number: u64) -> Result<Token> {
        if number < 1 << 63 { Ok(Token(number)) } else { Err(out_of_range(number.into())) }
    }
}

impl TryFrom<i64> for Token {
    type Error = Error;

    fn try_from(number: i64) -> Result<Token> {
        u64::try_from(number).map(Token).map_err(|_| out_of_range(number.into()))
    }
}

fn out_of_range(number: i128) -> Error {
    Error::new(ErrorKind::Invalid, format!("a token must be from 0 to 2^63 - 1, but this number is {number}"))
}

#[cfg(feature = "serde")]
mod with_serde {
    use std::fmt;

    use serde::de::{self, Unexpected, Visitor};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Token;

    impl Serialize for Token {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_str(self)
        }
    }

    impl<'de> Deserialize<'de> for Token {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Token, D::Error> {
            deserializer.deserialize_str(DecimalString)
        }
    }

    /// Accepts only strings. A number that has passed through a double still looks like a token, but is another one.
    struct DecimalString;

    impl Visitor<'_> for DecimalString {
        type Value = Token;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a fencing token: a string with a decimal number below 2^63")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<Token, E> {
            text.parse().map_err(|_| E::invalid_value(Unexpected::Str(text), &self))
        }
    }
}

#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
mod with_sqlx {
    use sqlx::encode::IsNull;
    use sqlx::error::BoxDynError;
    use sqlx::{Database, Decode, Encode, Type};

    use super::Token;

    impl<DB: Database> Type<DB> for Token
    where
        i64: Type<DB>,
    {
        fn type_info() -> DB::TypeInfo {
            <i64 as Type<DB>>::type_info()
        }

        fn compatible(column: &DB::TypeInfo) -> bool {
            <i64 as Type<DB>>::compatible(column)
        }
    }

    impl<'q, DB: Database> Encode<'q, DB> for Token
    where
        i64: Encode<'q, DB>,
    {
        fn encode_by_ref(&self, buffer: &mut DB::ArgumentBuffer) -> Result<IsNull, BoxDynError> {
            <i64 as Encode<'q, DB>>::encode(i64::from(*self), buffer)
        }
    }

    impl<'r, DB: Database> Decode<'r, DB> for Token
    where
        i64: Decode<'r, DB>,
    {
        fn decode(value: DB::ValueRef<'r>) -> Result<Token, BoxDynError> {
            Ok(Token::try_from(<i64 as Decode<'r, DB>>::decode(value)?)?)
        }
    }

    #[cfg(feature = "sqlx-postgres")]
    impl sqlx::postgres::PgHasArrayType for Token {
        fn array_type_info() -> sqlx::postgres::PgTypeInfo {
            <i64 as sqlx::postgres::PgHasArrayType>::array_type_info()
        }
    }
}
