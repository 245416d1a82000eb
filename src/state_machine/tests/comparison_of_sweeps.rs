//! The comparison, continued: the leader's sweep finds what the reference model finds by trying every way.

use super::*;

impl Comparison {
    pub(super) fn sweep(&mut self, is_late: bool) {
        if self.table.version() < SWEEP_VERSION {
            return;
        }
        let undecided = self.undecided.take();
        let new = Vec::from_iter(undecided.as_ref().map(Demand::of_new));
        let sweep = Sweep::run(|| &self.table, &new);

        let (grants, verdict) = self.model.sweep(undecided.as_ref());
        let mut commands: Vec<_> = sweep.commands().collect();
        let expected = (!grants.is_empty()).then_some(Command::Grant { swept_at: self.index, grants });
        assert_eq!(
            (commands.first(), sweep.verdicts.first()),
            (expected.as_ref(), verdict.as_ref()),
            "{:#?}",
            self.model.leases
        );

        if commands.is_empty() {
            self.table.check_obstacles().unwrap();
            self.settled_at = self.table.sweep_due_at();
            if let Some(acquire) = &undecided {
                let request = reference_model::ModelLease::new(acquire, u64::MAX, None);
                assert_eq!(
                    Chains::default().obstacle(|| &self.table, &new[0]),
                    self.model.obstacle(&request)
                );
            }
        }

        if let Some((acquire, verdict)) = undecided.zip(verdict) {
            commands.push(Command::JudgedAcquire { swept_at: self.index, verdict, acquire });
        }
        for command in commands {
            self.sent.push(command.clone());
            if !is_late {
                self.apply(command);
            }
        }
    }

    /// The leader only sweeps if the table asks for it. So the table must ask whenever a sweep would find a grant.
    pub(super) fn check_sweep_is_due(&self) {
        if self.table.version() >= SWEEP_VERSION && self.table.sweep_due_at() == self.settled_at {
            assert_eq!(self.model.sweep(None).0, [], "no sweep is due");
        }
    }
}
