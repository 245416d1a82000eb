//! Leases on one machine, without set-up.
