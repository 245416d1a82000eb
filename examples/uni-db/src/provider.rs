use std::{sync::Arc, time::SystemTime};

use async_trait::async_trait;
use leasehold::write_leases::WriteGuard;
use uni_db::{LeaseGuard, UniError, WriteLeaseProvider};

/// Lends one open database the guard that the program holds. The guard renews itself, so it doesn't matter how often uni-db
/// calls this provider, or whether it does.
pub struct Provider(pub Arc<WriteGuard>);

impl Provider {
    fn check(&self) -> uni_db::Result<()> {
        self.0.check().map_err(|lost| UniError::Internal(lost.into()))
    }
}

#[async_trait]
impl WriteLeaseProvider for Provider {
    async fn acquire(&self) -> uni_db::Result<LeaseGuard> {
        self.check()?;
        let expires_at = SystemTime::now() + self.0.remaining();
        Ok(LeaseGuard { lease_id: "leasehold".to_owned(), expires_at: expires_at.into() })
    }

    async fn heartbeat(&self, _: &LeaseGuard) -> uni_db::Result<()> {
        self.check()
    }

    /// The program drops the guard when the database is closed.
    async fn release(&self, _: LeaseGuard) -> uni_db::Result<()> {
        Ok(())
    }
}
