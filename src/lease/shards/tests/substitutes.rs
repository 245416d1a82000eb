//! Properties of the assignment when shards fail.

use proptest::{collection::vec, prelude::*, sample::Index};

use super::*;

/// A group in which workers act on the assignment.
struct Model {
    reports: Vec<FailureReport>,
    leases: Vec<Option<Ownership>>,
    tokens: u64,
}

impl Model {
    fn settled(count: usize, workers: usize) -> Self {
        let reports = vec![FailureReport::default(); workers];
        let mut model = Self { reports, leases: vec![None; count], tokens: 0 };
        model.settle();
        model
    }

    fn assignment(&self) -> Vec<Option<usize>> {
        let leases = Vec::from_iter(self.leases.iter().flatten().copied());
        assign_with_failures(self.leases.len(), &Vec::from_iter(&self.reports), &leases)
    }

    fn owners(&self) -> Vec<Option<usize>> {
        self.leases.iter().map(|lease| lease.map(|lease| lease.worker)).collect()
    }

    /// Releases and grants one shard at a time, until nothing is left to do.
    fn settle(&mut self) {
        for _ in 0..=4 * self.leases.len() {
            let (assignment, owners) = (self.assignment(), self.owners());
            let Some(shard) = (0..owners.len()).rfind(|at| owners[*at] != assignment[*at]) else { return };
            self.tokens += 1;
            let worker = assignment[shard].filter(|_| owners[shard].is_none());
            self.leases[shard] =
                worker.map(|worker| Ownership { token: Token::new(self.tokens), shard, worker });
        }
        panic!("the shards don't come to rest: {:?}", self.reports);
    }

    fn fail(&mut self, shard: usize) {
        if let Some(lease) = self.leases[shard].take() {
            self.reports[lease.worker].failed.insert(shard as u32);
        }
        self.settle();
    }

    fn shards_of(&self, worker: usize) -> Vec<usize> {
        self.leases.iter().flatten().filter(|lease| lease.worker == worker).map(|lease| lease.shard).collect()
    }
}

proptest! {
    #[test]
    fn shards_that_fail_everywhere_move_no_other_shard(
        (count, workers) in (1..30_usize, 1..7_usize),
        bad in vec(any::<Index>(), 1..4),
        events in vec(any::<(Index, Index, bool)>(), 40),
    ) {
        let mut model = Model::settled(count, workers);
        let (before, bad) = (model.leases.clone(), Vec::from_iter(bad.iter().map(|at| at.index(count))));
        for (shard, worker, is_retry) in events {
            let shard = *shard.get(&bad);
            if is_retry {
                model.reports[worker.index(workers)].failed.remove(&(shard as u32));
                model.settle();
            } else {
                model.fail(shard);
            }
            for other in (0..count).filter(|other| !bad.contains(other)) {
                prop_assert_eq!(model.leases[other], before[other]);
            }
        }
    }

    #[test]
    fn others_divide_the_shards_of_a_worker_that_fails_and_its_trial_moves_one(
        (count, workers) in (1..40_usize, 2..7_usize),
        broken: Index,
    ) {
        let (mut model, broken) = (Model::settled(count, workers), broken.index(workers));
        let (before, lost) = (model.leases.clone(), model.shards_of(broken));
        lost.iter().for_each(|shard| model.fail(*shard));
        let loads = (0..workers).filter(|worker| *worker != broken).map(|worker| model.shards_of(worker).len());
        prop_assert_eq!(loads.clone().sum::<usize>(), count);
        prop_assert!(loads.clone().max().unwrap() - loads.min().unwrap() <= 1);
        prop_assert!((0..count).all(|shard| lost.contains(&shard) || model.leases[shard] == before[shard]));

        let mut expected = model.owners();
        model.reports[broken].is_failing = true;
        prop_assert_eq!(&model.assignment(), &expected);
        if let Some(shard) = lost.first() {
            model.reports[broken].trial = Some(*shard as u32);
            expected[*shard] = Some(broken);
            model.settle();
            prop_assert_eq!(model.owners(), expected);
        }
    }

    #[test]
    fn each_shard_comes_to_rest_at_a_worker_that_accepts_it(
        (count, workers) in (1..20_usize, 1..6_usize),
        failures in vec(any::<(Index, Index)>(), 0..40),
    ) {
        let mut model = Model::settled(count, workers);
        for (worker, shard) in failures {
            model.reports[worker.index(workers)].failed.insert(shard.index(count) as u32);
        }
        model.settle();
        for (shard, owner) in (0..).zip(model.owners()) {
            match owner {
                Some(owner) => prop_assert!(!model.reports[owner].failed.contains(&shard)),
                None => prop_assert!(model.reports.iter().all(|report| report.failed.contains(&shard))),
            }
        }
    }
}

#[test]
fn substitutes_that_accept_different_shards_come_to_rest() {
    let mut model = Model::settled(14, 3);
    for (report, failed) in
        model.reports.iter_mut().zip([&[0, 1, 2, 5, 7, 9, 11, 13][..], &[3, 4, 5, 6, 9], &[2, 9]])
    {
        report.failed.extend(failed);
    }
    model.settle();
    assert_eq!(Vec::from_iter((0..14).filter(|shard| model.leases[*shard].is_none())), [9]);
}

#[test]
fn workers_keep_their_shares_if_all_of_them_are_failing() {
    let mut model = Model::settled(4, 2);
    model.reports[0] = FailureReport { failed: [0, 1].into(), is_failing: true, trial: None };
    model.reports[1] = FailureReport { failed: [1, 2].into(), is_failing: true, trial: None };
    assert_eq!(model.assignment(), [Some(1), None, Some(0), Some(1)]);
}
