//! A cluster for the tests of your program.
