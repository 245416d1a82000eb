//! Connects leasehold to uni-db. Copy this file to your program.
//!
//! uni-db 5 records a write lease, but doesn't acquire or check it. So this file checks the lease wherever uni-db lets it. The
//! README lists what remains.

use std::sync::Arc;

use async_trait::async_trait;
use leasehold::{WriteGuard, WriteLeaseProvider as _};
use uni_db::{
    CommitHookContext, LeaseGuard, SessionHook, Uni, UniConfig, UniError, WriteLeaseProvider,
    api::hooks::BuiltinHookPlugin,
};
use uni_plugin::{
    Capability, CapabilitySet, FnError, Plugin, PluginError, PluginId, PluginManifest, PluginRegistrar,
    traits::{
        connector::{Action, AuthzError, AuthzPolicy, Decision, Principal, Resource},
        trigger::{
            FireMode, MutationBatch, TriggerContext, TriggerEventMask, TriggerOutcome, TriggerPhase,
            TriggerPlugin, TriggerSubscription,
        },
    },
};

/// A write lease of this library, as a provider for uni-db.
pub struct Provider(pub leasehold::WriteLease);

fn rejected(error: impl ToString) -> UniError {
    UniError::HookRejected { message: error.to_string() }
}

fn to_leasehold(guard: &LeaseGuard) -> leasehold::LeaseGuard {
    leasehold::LeaseGuard { lease_id: guard.lease_id.clone(), expires_at: guard.expires_at }
}

#[async_trait]
impl WriteLeaseProvider for Provider {
    async fn acquire(&self) -> uni_db::Result<LeaseGuard> {
        let guard = self.0.acquire().await.map_err(rejected)?;
        Ok(LeaseGuard { lease_id: guard.lease_id, expires_at: guard.expires_at })
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> uni_db::Result<()> {
        self.0.heartbeat(&to_leasehold(guard)).await.map_err(rejected)
    }

    async fn release(&self, guard: LeaseGuard) -> uni_db::Result<()> {
        self.0.release(to_leasehold(&guard)).await.map_err(rejected)
    }
}

/// Turns off the writes that uni-db makes in the background, because it asks no hook for them. Flush and compact with
/// [`WriteCheck::run`] instead.
pub fn without_background_writes(mut config: UniConfig) -> UniConfig {
    config.auto_flush_interval = None;
    config.async_flush_enabled = false;
    config.compaction.enabled = false;
    config.index_rebuild.auto_rebuild_enabled = false;
    config.disable_fork_sweeper = true;
    config.disable_fork_index_builder = true;
    config
}

/// Rejects commits, statements that write, and bulk loads when the write guard is lost.
///
/// A process can still be paused between a check and the write. uni-db has no fencing, so choose a ttl that is longer
/// than any pause.
#[derive(Clone)]
pub struct WriteCheck(Arc<WriteGuard>);

impl WriteCheck {
    /// Guards all sessions.
    pub fn install(db: &Uni, guard: Arc<WriteGuard>) -> uni_db::Result<Self> {
        let check = Self(guard);
        let hook = BuiltinHookPlugin::new("write lease", Arc::new(check.clone()));
        let manifest = PluginManifest {
            id: PluginId::new("leasehold.check"),
            capabilities: CapabilitySet::from_iter_of([Capability::Authz, Capability::Trigger]),
            docs: "Rejects statements and bulk loads without the write lease".to_owned(),
            ..hook.manifest().clone()
        };
        db.add_plugin(hook)?;
        db.add_plugin(CheckPlugin { manifest, check: check.clone() })?;
        Ok(check)
    }

    /// Runs a write for which uni-db has no hook, such as `db.flush()` or `db.schema().….apply()`. It doesn't start without
    /// the lease, and is dropped when the lease is lost.
    pub async fn run<T>(&self, write: impl Future<Output = uni_db::Result<T>>) -> uni_db::Result<T> {
        self.0.guard(write).await.map_err(rejected)?
    }
}

impl SessionHook for WriteCheck {
    fn before_commit(&self, _: &CommitHookContext) -> uni_db::Result<()> {
        self.0.check().map_err(rejected)
    }
}

/// Some statements take effect without a commit: those that change the schema, and administrative procedures.
impl AuthzPolicy for WriteCheck {
    fn check(&self, _: &Principal, action: &Action, _: &Resource) -> Result<Decision, AuthzError> {
        Ok(match self.0.check() {
            Err(lost) if action.verb != "read" => Decision::Deny { reason: lost.to_string() },
            _ => Decision::Allow,
        })
    }
}

/// A bulk load runs no trigger. But uni-db refuses it, at each insert and at its commit, if a synchronous trigger subscribes to
/// its rows. So this trigger subscribes to all new rows when the guard is lost, and to nothing before.
struct BulkLoadCheck {
    check: WriteCheck,
    while_held: TriggerSubscription,
    when_lost: TriggerSubscription,
}

impl BulkLoadCheck {
    fn new(check: WriteCheck) -> Self {
        let subscription = |events| TriggerSubscription {
            phase: TriggerPhase::BeforeCommit,
            events,
            labels: None,
            edge_types: None,
            properties: None,
            predicate_source: None,
            fire_mode: FireMode::Synchronous,
            docs: "the write lease is lost".to_owned(),
        };
        let new_rows = TriggerEventMask::NODE_CREATE.union(TriggerEventMask::EDGE_CREATE);
        Self { check, while_held: subscription(TriggerEventMask(0)), when_lost: subscription(new_rows) }
    }
}

impl TriggerPlugin for BulkLoadCheck {
    fn subscription(&self) -> &TriggerSubscription {
        if self.check.0.check().is_ok() { &self.while_held } else { &self.when_lost }
    }

    fn fire(&self, _: TriggerContext<'_>, _: &MutationBatch) -> Result<TriggerOutcome, FnError> {
        Ok(match self.check.0.check() {
            Ok(()) => TriggerOutcome::Continue,
            Err(lost) => TriggerOutcome::Reject { reason: lost.to_string() },
        })
    }
}

struct CheckPlugin {
    manifest: PluginManifest,
    check: WriteCheck,
}

impl Plugin for CheckPlugin {
    fn manifest(&self) -> &PluginManifest {
        &self.manifest
    }

    fn register(&self, registrar: &mut PluginRegistrar<'_>) -> Result<(), PluginError> {
        registrar.authz_policy(Arc::new(self.check.clone()))?;
        registrar.trigger(Arc::new(BulkLoadCheck::new(self.check.clone())))?;
        Ok(())
    }
}
