//! The variables that choose seeds and faults, and the command that replays a run with them.

use std::{
    env::{self, VarError},
    fs, io,
    path::PathBuf,
    process, thread,
};

use crate::chaos::{checked_run::Seeds, faults::ScheduledFault};

/// Replaces the seeds that are passed to `run_seeds`.
const SEEDS_VAR: &str = "LEASEHOLD_SEEDS";
/// The numbers of the faults that `run_seeds` injects.
const FAULTS_VAR: &str = "LEASEHOLD_FAULTS";
const NO_FAULTS: &str = "none";
/// The folder for timelines, beside the program.
const TIMELINES: &str = "leasehold-timelines";
/// The maximum number of characters of a test's name in the name of a file.
const NAME_CHARS_MAX: usize = 100;

/// Reads a variable. An empty one counts as not set.
fn variable<T>(name: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<Option<T>, String> {
    let value = match env::var(name) {
        Err(VarError::NotPresent) => return Ok(None),
        Ok(text) if text.trim().is_empty() => return Ok(None),
        Ok(text) => parse(text.trim()),
        Err(error) => Err(error.to_string()),
    };
    value.map(Some).map_err(|error| format!("{name} is invalid: {error}; correct it, or unset it"))
}

/// The seeds that the environment chooses.
pub(in crate::chaos) fn chosen_seeds() -> Result<Option<Seeds>, String> {
    variable(SEEDS_VAR, |text| match text.parse::<Seeds>()? {
        seeds if seeds.0.is_empty() => {
            Err(format!("{text:?} contains no seed, because a range excludes its end"))
        }
        seeds => Ok(seeds),
    })
}

/// The faults that the environment chooses.
pub(in crate::chaos) fn chosen_faults() -> Result<Option<Vec<usize>>, String> {
    variable(FAULTS_VAR, |text| {
        let numbers = text.split(',').map(|number| number.trim().parse()).collect::<Result<_, _>>();
        let wrong = |_| format!("{text:?} is neither a list like 3,17 nor {NO_FAULTS:?}");
        if text == NO_FAULTS { Ok(Vec::new()) } else { numbers.map_err(wrong) }
    })
}

/// Leaves only the chosen faults in a schedule. It may lack some, because a test can make runs with several plans.
pub(in crate::chaos) fn choose(
    schedule: &mut Vec<(usize, ScheduledFault)>,
    chosen: &[usize],
) -> Result<(), String> {
    let all = schedule.len();
    schedule.retain(|(number, _)| chosen.contains(number));
    if schedule.is_empty() && all > 0 && !chosen.is_empty() {
        return Err(format!(
            "{FAULTS_VAR} is invalid: none of the {all} faults has one of the numbers {chosen:?}; correct it, or unset it"
        ));
    }
    Ok(())
}

/// The test or program that this thread runs. The command doesn't use cargo, because it can't know the features and the profile.
#[derive(Debug, Clone)]
pub(in crate::chaos) struct Program {
    path: PathBuf,
    test: Option<String>,
}

impl Program {
    pub(in crate::chaos) fn current() -> Self {
        let path = env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into());
        // cargo adds a hash to the name of a test program, and that program names its threads after the tests.
        let hash = path.file_stem().and_then(|stem| Some(stem.to_str()?.rsplit_once('-')?.1));
        let has_tests =
            hash.is_some_and(|hash| hash.len() == 16 && hash.chars().all(|c| c.is_ascii_hexdigit()));
        let is_test = |name: &&str| {
            has_tests && *name != "main" && name.chars().all(|c| c.is_alphanumeric() || "_:".contains(c))
        };
        let test = thread::current().name().filter(is_test).map(str::to_owned);
        Self { path, test }
    }

    /// The command for a shell that runs this seed, with only these faults.
    pub(super) fn command(&self, seed: u64, faults: Option<&[usize]>) -> String {
        let mut words = vec![format!("{SEEDS_VAR}={seed}")];
        if let Some(faults) = faults {
            let list = faults.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
            words.push(format!("{FAULTS_VAR}={}", if faults.is_empty() { NO_FAULTS } else { list.as_str() }));
        }
        words.push(quoted(&self.path.to_string_lossy()));
        match &self.test {
            Some(test) => words.push(format!("--exact {test} --include-ignored")),
            None => words.extend(env::args_os().skip(1).map(|word| quoted(&word.to_string_lossy()))),
        }
        words.join(" ")
    }

    /// Writes the timeline of the run with this seed and hash. Returns its path.
    pub(super) fn write_timeline(&self, seed: u64, hash: u64, page: &str) -> Result<PathBuf, String> {
        let program = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let name = self.test.as_deref().unwrap_or(&program).replace("::", "-");
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        let folder = self.path.with_file_name(TIMELINES);
        let path = folder.join(format!("{name}-seed-{seed}-{:08x}.html", hash >> 32));
        let write = || -> io::Result<()> {
            fs::create_dir_all(&folder)?;
            // Another process may run the same test.
            let temporary = path.with_extension(process::id().to_string());
            fs::write(&temporary, page)?;
            fs::rename(&temporary, &path)
        };
        match write() {
            Ok(()) => Ok(path),
            Err(error) => Err(format!("can't write {}: {error}; make its folder writable", path.display())),
        }
    }
}

/// Only a zero byte can't be quoted, and no argument or path has one.
fn quoted(word: &str) -> String {
    shlex::try_quote(word).unwrap_or_default().into_owned()
}
