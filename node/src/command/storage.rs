//! `ultrakv storage`: repairs the folders of a stopped node.

use ultrakv_actors::{Clock, MemoryFolder};
use ultrakv_cluster::ClusterPlan;
use ultrakv_cluster::storage::{self, Folders, Salvaged, StorageError};

use crate::args::StorageCommand::{self, Discard, ForceNewCluster, FreeMemory, Salvage};
use crate::exit::{Failure, Status};
use crate::{boot, format, output, settings};

pub(super) async fn run(command: &StorageCommand) -> Result<(), Failure> {
    let (Salvage(arguments)
    | Discard(arguments)
    | ForceNewCluster(arguments)
    | FreeMemory(arguments)) = command;
    let settings = settings::load(&arguments.settings)?.settings;
    let plan = ClusterPlan::from_settings(&settings, crate::version::RECORDED);
    let folders = Folders::from_settings(&settings);
    let clock = Clock::machine();
    match command {
        Salvage(_) => {
            let done = storage::salvage(&plan, &folders, &clock).map_err(failure)?;
            output::result(arguments.output, &done, || print_salvaged(&done))
        }
        Discard(_) => {
            let done = storage::discard(&folders).map_err(failure)?;
            let kept = done.original.iter();
            let kept: String = kept
                .map(|name| format!("; their log is now `{name}`"))
                .collect();
            output::result(arguments.output, &done, || {
                output::data(&format!("the node will start without its entries{kept}"))
            })
        }
        FreeMemory(_) => {
            let Some(path) = &settings.lifecycle.memory_path else {
                let failure = Failure::new(Status::Usage, "the settings have no cache.memory_path");
                return Err(failure
                    .code("memory_path_unset")
                    .hint("give the node's settings, or --set cache.memory_path=FOLDER"));
            };
            let bytes = MemoryFolder::free(path).map_err(|error| boot::memory_failure(&error))?;
            output::result(
                arguments.output,
                &serde_json::json!({ "freed_bytes": bytes }),
                || output::data(&format!("freed {}", format::bytes(bytes))),
            )
        }
        ForceNewCluster(_) => {
            let done = storage::force_new_cluster(&plan, &clock).await;
            let done = done.map_err(failure)?;
            output::result(arguments.output, &done, || {
                output::print_text_table(&[
                    row("only member", done.node_id),
                    row("slots that start empty", done.slots_lost),
                    row("old Raft store", done.original.display()),
                ])
            })
        }
    }
}

fn failure(error: StorageError) -> Failure {
    Failure::caused("using the node's folders", &error).code(error.code())
}

fn row(name: &str, value: impl ToString) -> Vec<String> {
    vec![name.to_owned(), value.to_string()]
}

fn print_salvaged(done: &Salvaged) -> Result<(), Failure> {
    let mut rows = vec![
        row("entries kept", done.entries),
        row("places repaired", done.repaired),
    ];
    let lost = done.lost.iter();
    rows.extend(lost.map(|it| row("bytes lost", format!("{} to {}", it.start, it.end))));
    rows.extend(done.original.iter().map(|name| row("original", name)));
    output::print_text_table(&rows)?;
    if !done.lost.is_empty() {
        output::message(&format!(
            "warning: the writes and deletions in the lost bytes are undone. Entries that were last written before them may have \
             an older value, or may have been deleted: {}",
            done.possibly_outdated
        ));
    }
    Ok(())
}
