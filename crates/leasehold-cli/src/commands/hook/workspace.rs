//! [`Workspace`]: the projects that a coding agent can edit, each with the prefix of its claims.
//!
//! The flags of the hook belong to one project, and an editor may have several roots. A file of another project is checked
//! under the prefix in that project's settings. So the same path in two projects is never one claim.

use std::path::Path;

use super::{HookArgs, input::Input};
use crate::{
    commands::claims::{
        project::Project,
        records::{Records, has_ended},
        settings,
    },
    error::CliError,
};

pub(super) struct Workspace {
    /// The project in which the coding agent has started, with the prefix of the hook.
    pub(super) start: Project,
    pub(super) projects: Vec<Project>,
}

impl Workspace {
    pub(super) async fn open(args: &HookArgs, input: &Input) -> Result<Self, CliError> {
        let prefix = args.prefix.as_deref().unwrap_or_default();
        let start = Project::open(&input.start_directory(), args.root.as_deref(), prefix)?;
        let mut roots = vec![start.clone()];
        for folder in input.workspace_roots.iter().filter(|folder| folder.is_absolute()) {
            let project = Project::open(folder, args.root.as_deref(), prefix).ok();
            roots.extend(project.filter(|new| roots.iter().all(|old| old.root() != new.root())));
        }
        if roots.len() == 1 {
            return Ok(Self { start, projects: roots });
        }
        let (mut projects, mut others) = (Vec::new(), Vec::new());
        for root in roots {
            if uses_prefix(&root).await { &mut projects } else { &mut others }.push(root);
        }
        // If no root is known to have the prefix of the hook, any root without settings may have it.
        let is_in_doubt = projects.is_empty();
        for root in others {
            let own = as_configured(&root);
            if is_in_doubt && (own.is_none() || root.root() == start.root()) {
                projects.push(root);
            }
            projects.extend(own);
        }
        Ok(Self { start, projects })
    }

    /// Adds the project that contains this file, if leasehold is set up there.
    pub(super) async fn add_project_of(&mut self, file: &Path) {
        let folder = file.ancestors().skip(1).find(|folder| folder.is_dir());
        let Some(Ok(project)) = folder.map(|folder| Project::open(folder, None, self.start.prefix())) else {
            return;
        };
        if self.projects.iter().all(|known| known.root() != project.root()) {
            let own = if uses_prefix(&project).await { Some(project) } else { as_configured(&project) };
            self.projects.extend(own);
        }
    }
}

/// Whether the project's settings, or a server that runs for it, have its prefix.
async fn uses_prefix(project: &Project) -> bool {
    if as_configured(project)
        .is_some_and(|own| own.prefix() == project.prefix() && own.root() == project.root())
    {
        return true;
    }
    for socket in Records::open(project).map(|records| records.sockets()).unwrap_or_default() {
        if !has_ended(&socket).await {
            return true;
        }
    }
    false
}

/// The project as its own settings describe it.
fn as_configured(project: &Project) -> Option<Project> {
    let entry = settings::entries(project.root()).into_iter().next()?;
    // The root may be a variable of the coding agent.
    let root = entry.root().map(|root| project.root().join(root)).filter(|root| root.is_dir());
    Project::open(project.root(), root.as_deref(), entry.prefix()).ok()
}
