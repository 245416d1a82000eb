//! [`Watch`]: wakes an executor when a will is closed. It only says when to look: the proof is the lock.

use std::{future::pending, io, path::PathBuf, time::Duration};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::net::unix::pipe;

use super::Folder;

/// For an executor without inotify, whose instances are limited, and while the folder is missing.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// See the module's documentation.
pub(crate) struct Watch {
    /// `None` if no will can be there.
    folder: Option<PathBuf>,
    /// An instance of inotify, which reads like a pipe.
    events: Option<pipe::Receiver>,
}

impl Watch {
    pub(in crate::will) fn start(folder: &Folder, has_io: bool) -> Self {
        if let Err(error) = folder.create() {
            folder.report(&folder.path, &error);
            return Self { folder: None, events: None };
        }

        let mut watch = Self { folder: Some(folder.path.clone()), events: None };
        if has_io {
            match open_inotify() {
                Ok(events) => watch.events = Some(events),
                Err(error) => {
                    tracing::debug!(%error, "no inotify; looking for wills every {POLL_INTERVAL:?}")
                }
            }
        }
        watch
    }

    /// The folder may have been deleted, and created again by the next holder.
    pub(in crate::will) fn refresh(&mut self) -> Option<Duration> {
        let folder = self.folder.as_ref()?;
        let changes =
            WatchFlags::CLOSE_WRITE | WatchFlags::DELETE | WatchFlags::DELETE_SELF | WatchFlags::MOVE_SELF;
        let is_watched =
            self.events.as_ref().is_some_and(|events| inotify::add_watch(events, folder, changes).is_ok());
        if is_watched { None } else { Some(POLL_INTERVAL) }
    }

    pub(in crate::will) async fn changed(&mut self) {
        let Some(events) = &self.events else { return pending().await };
        if let Err(error) = discard_events(events).await {
            tracing::debug!(%error, "inotify has failed; looking for wills every {POLL_INTERVAL:?}");
            self.events = None;
        }
    }
}

fn open_inotify() -> io::Result<pipe::Receiver> {
    pipe::Receiver::from_owned_fd_unchecked(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?)
}

/// Waits for some events. The executor looks at all wills anyway.
async fn discard_events(events: &pipe::Receiver) -> io::Result<()> {
    loop {
        events.readable().await?;
        match events.try_read(&mut [0; 4_096]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result.map(drop),
        }
    }
}
