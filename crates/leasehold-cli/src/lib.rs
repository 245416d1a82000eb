//! Empty. The Python package depends on this package for the features of its dependencies, and cargo wants a library for that.
