//! Decides how many commands a lane may send, and when it needs a task for that. Pure: the time is a parameter.

use std::time::Duration;

/// A task that has not begun after this time may be stuck behind a task of the program that blocks its thread.
const TASK_DELAY_MAX: Duration = Duration::from_millis(1);

/// The numbers of commands in a lane.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaneLoad {
    pub(super) waiting: usize,
    pub(super) in_flight: usize,
    /// For `in_flight`. An overload can lower it below that number.
    pub(super) limit: usize,
}

impl LaneLoad {
    /// How many of the waiting commands may be sent now.
    pub(super) fn sendable(self) -> usize {
        self.waiting.min(self.limit.saturating_sub(self.in_flight))
    }

    /// Whether a caller that has just added a command spawns a task. `task_age` is for an earlier task that has not taken the commands yet.
    pub(super) fn needs_task(self, task_age: Option<Duration>) -> bool {
        // The next answer makes room, and spawns a task.
        if self.sendable() == 0 {
            return false;
        }
        let Some(age) = task_age else { return true };

        // The first caller may have spawned the task, and then have blocked its thread. So the second one spawns a task, too.
        self.waiting == 2 || age > TASK_DELAY_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lane_with_room_gets_a_task_unless_one_is_about_to_run() {
        let fresh = Some(TASK_DELAY_MAX);
        let stuck = Some(2 * TASK_DELAY_MAX);

        for (waiting, in_flight, task_age, sendable, needs_task) in [
            (1, 0, None, 1, true),
            (1, 0, fresh, 1, false),
            (2, 0, fresh, 2, true),
            (3, 0, fresh, 3, false),
            (3, 3, stuck, 1, true),
            (2, 4, None, 0, false),
            (2, 5, stuck, 0, false),
        ] {
            let load = LaneLoad { waiting, in_flight, limit: 4 };
            assert_eq!(load.sendable(), sendable, "{load:?}");
            assert_eq!(load.needs_task(task_age), needs_task, "{load:?}, {task_age:?}");
        }
    }
}
