//! Lets `?` convert the errors to [`Error`] that `src/lease/error.rs` must not import.

use crate::{
    error::StartError,
    lease::Error,
    storage::StorageError,
    transport::BindError,
    types::{Diagnose, Diagnostic},
};

/// An agent that can't listen doesn't start.
impl From<BindError> for Error {
    fn from(error: BindError) -> Self {
        Self::Start(StartError::Bind(error))
    }
}

/// An agent that can't use its data directory doesn't start.
impl From<StorageError> for Error {
    fn from(error: StorageError) -> Self {
        Self::Start(StartError::Storage(error))
    }
}

macro_rules! convert_to_other {
    ($($error:ty),+) => {
        $(impl From<$error> for crate::lease::Error {
            fn from(error: $error) -> Self {
                Self::Other { is_retryable: error.is_retryable(), error: Box::new(error) }
            }
        })+
    };
}

convert_to_other!(crate::error::InitError);

/// An error of this library keeps its parts in a box. The text of any other error is a single part.
impl Diagnose for dyn std::error::Error + Send + Sync {
    fn diagnostic(&self) -> Diagnostic {
        let known = [
            self.downcast_ref().map(Error::diagnostic),
            self.downcast_ref().map(crate::error::InitError::diagnostic),
            self.downcast_ref().map(crate::test_cluster::TestClusterError::diagnostic),
            #[cfg(feature = "http")]
            self.downcast_ref().map(crate::http::HttpError::diagnostic),
            #[cfg(feature = "tls")]
            self.downcast_ref().map(crate::local::LocalError::diagnostic),
            #[cfg(feature = "tls")]
            self.downcast_ref().map(crate::local::PerHostError::diagnostic),
        ];
        known.into_iter().flatten().next().unwrap_or_else(|| self.to_string().diagnostic())
    }
}

#[cfg(feature = "http")]
mod http {
    use std::io::ErrorKind;

    use crate::http::HttpError;

    impl HttpError {
        /// Whether trying again can help, because the cause may pass by itself: another process uses the port.
        #[must_use]
        pub fn is_retryable(&self) -> bool {
            matches!(self, Self::Bind { source, .. } if source.kind() == ErrorKind::AddrInUse)
        }
    }

    convert_to_other!(HttpError);
}

#[cfg(feature = "conformance")]
mod conformance {
    use crate::{error::never_retryable, write_lease::conformance::ConformanceError};

    never_retryable!("the provider must be corrected first": ConformanceError);
    convert_to_other!(ConformanceError);
}

#[cfg(feature = "chaos")]
mod chaos {
    use crate::{
        chaos::{ClientTaskEnded, Failure, SimError, SimErrorKind},
        error::never_retryable,
        lease::Error,
        types::{Diagnose, Diagnostic},
    };

    never_retryable!("the same seed gives the same result": ClientTaskEnded, Failure, SimError, SimErrorKind);
    convert_to_other!(ClientTaskEnded, Failure, SimError, SimErrorKind);

    /// Its text is a report with several lines.
    impl Diagnose for SimError {
        fn diagnostic(&self) -> Diagnostic {
            self.to_string().diagnostic()
        }
    }

    /// A checked run returns its failure in a box.
    impl From<Box<Failure>> for Error {
        fn from(failure: Box<Failure>) -> Self {
            (*failure).into()
        }
    }
}
