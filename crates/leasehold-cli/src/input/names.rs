//! Warns about names on the command line that look like other names.

use leasehold::leases::look_alike;

use crate::args::{CertsArgs, CertsCommand, Command};

/// The warnings for the names in this command. An agent logs its own.
pub(crate) fn warnings(command: &Command) -> Vec<String> {
    let names: Vec<Option<&String>> = match command {
        Command::Holder(args) => vec![Some(&args.name)],
        Command::IsCurrent(args) => vec![Some(&args.name)],
        Command::Leases(args) => vec![Some(&args.prefix)],
        Command::Jobs(args) => vec![Some(&args.prefix), args.retire.as_ref()],
        Command::History(args) => vec![args.name.as_ref()],
        Command::Watch(args) => vec![args.name.as_ref(), args.prefix.as_ref()],
        Command::Run(args) => args.names.iter().chain(&args.subtrees).chain(&args.holder).map(Some).collect(),
        #[cfg(feature = "mcp")]
        Command::Mcp(args) => vec![Some(&args.prefix), args.holder.as_ref()],
        #[cfg(feature = "mcp")]
        Command::Hook(args) => vec![args.prefix.as_ref(), args.holder.as_ref()],
        Command::Revoke(args) => vec![Some(&args.name), args.revocation.revoked_by.as_ref()],
        Command::Transfer(args) => {
            vec![Some(&args.name), Some(&args.to), args.revocation.revoked_by.as_ref()]
        }
        Command::Promote(args) | Command::Leave(args) => vec![Some(&args.member.member)],
        Command::Ticket(args) => vec![Some(&args.name)],
        Command::Remove(args) => vec![Some(&args.member)],
        Command::Certs(CertsArgs { command: CertsCommand::Issue(args) }) => {
            args.names.iter().map(Some).collect()
        }
        _ => Vec::new(),
    };
    // A name with a control character is refused.
    let valid = names.into_iter().flatten().filter(|name| !name.contains(char::is_control));
    valid.filter_map(|name| look_alike::warning(name)).map(|warning| format!("warning: {warning}")).collect()
}
