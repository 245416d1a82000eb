//! The errors that `?` turns into [`Error::Provider`].
//!
//! One conversion for all errors is impossible: [`Error`] is an error itself, so it would overlap with `From<T> for T`.

use std::{env, io, net, num, str, string, time};

use crate::lease::Error;

macro_rules! provider_errors {
    ($($error:ty),+ $(,)?) => {$(
        /// Converts it to the error of a provider.
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                Self::provider(error)
            }
        }
    )+};
}

provider_errors! {
    &str,
    String,
    chrono::OutOfRangeError,
    chrono::ParseError,
    env::VarError,
    io::Error,
    net::AddrParseError,
    num::ParseFloatError,
    num::ParseIntError,
    num::TryFromIntError,
    str::Utf8Error,
    string::FromUtf8Error,
    time::SystemTimeError,
}
