//! The speed of the machine itself: the network and the disk, without `leasehold`. It is measured again beside the
//! results that are compared with it, because the speed of a shared machine changes all the time.

use std::{
    fs::File,
    io::{Read as _, Seek as _, SeekFrom, Write as _},
    net::{TcpListener, TcpStream},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use crate::report::Samples;

/// Measures round trips of 64 bytes between two threads over loopback TCP.
pub(crate) fn tcp_round_trip(duration: Duration) -> Samples {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a loopback port");
    let address = listener.local_addr().expect("its address");
    let echo = thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a connection");
        stream.set_nodelay(true).expect("TCP_NODELAY");
        let mut bytes = [0; 64];
        while stream.read_exact(&mut bytes).is_ok() && stream.write_all(&bytes).is_ok() {}
    });
    let mut samples = Samples::default();
    {
        let mut stream = TcpStream::connect(address).expect("loopback");
        stream.set_nodelay(true).expect("TCP_NODELAY");
        let mut bytes = [7; 64];
        let end = Instant::now() + duration;
        while Instant::now() < end {
            let start = Instant::now();
            stream.write_all(&bytes).expect("loopback");
            stream.read_exact(&mut bytes).expect("loopback");
            samples.add_ms(start.elapsed());
        }
    }
    echo.join().expect("the echo thread");
    samples
}

/// Measures appends of 512 bytes, each followed by `fdatasync`, in this directory.
pub(crate) fn append_and_sync(folder: &Path, duration: Duration, samples: &mut Samples) {
    let path = folder.join("baseline");
    let mut file = File::create(&path).expect("a new file");
    let end = Instant::now() + duration;
    while Instant::now() < end {
        let start = Instant::now();
        file.write_all(&[7; 512]).expect("space on the disk");
        file.sync_data().expect("fdatasync");
        samples.add_ms(start.elapsed());
    }
    drop(file);
    std::fs::remove_file(&path).expect("the file can be removed");
}

/// Measures what several agents on one disk need at least: each thread overwrites 512 bytes of its own file, as the log does,
/// and calls `fdatasync`.
pub(crate) fn concurrent_syncs(folder: &Path, threads: usize, duration: Duration, samples: &mut Samples) {
    const FILE_BYTES: usize = 1024 * 1024;
    let new_file = |_| {
        let mut file = tempfile::tempfile_in(folder).expect("a new file");
        file.write_all(&vec![0; FILE_BYTES]).and_then(|()| file.sync_all()).expect("space on the disk");
        file
    };
    let files: Vec<File> = (0..threads).map(new_file).collect();
    let end = Instant::now() + duration;
    let overwrite = move |mut file: File| {
        let offsets = (0..FILE_BYTES as u64).step_by(512).cycle().take_while(|_| Instant::now() < end);
        let times = offsets.map(|offset| {
            file.seek(SeekFrom::Start(offset)).expect("a file");
            let start = Instant::now();
            file.write_all(&[7; 512]).and_then(|()| file.sync_data()).expect("fdatasync");
            start.elapsed()
        });
        times.collect::<Vec<_>>()
    };
    let running: Vec<_> = files.into_iter().map(|file| thread::spawn(move || overwrite(file))).collect();
    for thread in running {
        thread.join().expect("a thread of the benchmark").into_iter().for_each(|time| samples.add_ms(time));
    }
}
