//! Node startup, in dependency order: settings, log, addresses, disk, GPUs, model, memory, actors, cluster, listeners.
//!
//! Addresses are bound first, and the folders and a member's certificates and ports are checked, so that errors are reported
//! before the model loads. No request is accepted until everything behind the listeners works.

use std::path::Path;
use std::sync::Arc;

use metrics_exporter_prometheus::PrometheusHandle;
use ultrakv_actors::{
    Clock, Disk, DiskError, Gpus, MainFolder, MemoryFolder, MemoryFolderError, Node, NodePlan,
    buffer_limit,
};
use ultrakv_base::to_usize;
use ultrakv_cache::Dtype;
use ultrakv_cluster::storage::Folders;
use ultrakv_cluster::{ClusterHandle, ClusterPlan, ClusterStartError};
use ultrakv_config::{
    KvDtype, Loaded, ModelSource as Source, Origin, PlanRequest, Settings, Shape, Warning,
};
use ultrakv_gateway::{Gateway, GatewayParts, ReservedListeners, StartError};
use ultrakv_model::{Encoder, Engine, EngineOptions, ModelSource};

use crate::exit::{Failure, Status};
use crate::hub::{self, Part};
use crate::{memory, shutdown, version};

/// A running node.
pub(crate) struct Running {
    /// The gateway and its listeners.
    pub(crate) gateway: Gateway,
    /// The cluster as this node sees it.
    pub(crate) cluster: ClusterHandle,
    /// The supervision tree.
    pub(crate) node: Node,
    /// The node's clock.
    pub(crate) clock: Clock,
}

/// Starts a node. On an error, the parts that already started end with the process.
pub(crate) async fn boot(
    mut loaded: Loaded,
    recorded: PrometheusHandle,
) -> Result<Running, Failure> {
    let held = ultrakv_gateway::hold(&loaded.settings).map_err(|error| gateway_failure(&error))?;
    let cluster_plan = ClusterPlan::from_settings(&loaded.settings, version::RECORDED);
    let cluster_plan = cluster_plan.advertising(&loaded.settings, held.http());
    let clock = Clock::machine();
    cluster_plan
        .check(&clock)
        .map_err(|error| cluster_failure(&error))?;
    let (folders, disk) = open_folders(&loaded.settings, &clock)?;
    let gpus = gpus(&mut loaded).await;
    let engine = model(&loaded.settings).await?;
    let held = with_encoder(held, &loaded.settings).await?;
    let budgets = engine
        .as_ref()
        .map(|engine| budget_warnings(&loaded, engine));
    // In memory, every parameter is an `f32`.
    let weight_bytes = engine
        .as_ref()
        .map_or(0, |engine| engine.info().parameters.saturating_mul(4));
    let beyond_memory = memory::warning(Path::new("/"), &loaded, weight_bytes);
    let Loaded {
        settings,
        mut warnings,
        ..
    } = loaded;
    warnings.extend(budgets.into_iter().flatten().chain(beyond_memory));
    warnings.iter().for_each(log_warning);

    let enabled = settings.cache.enabled;
    let bytes_max = settings.cache.bytes_max;
    let strategy = settings.cache.strategy.name();
    tracing::info!(enabled, strategy, bytes_max, "cache settings");

    let mut plan = plan(&settings, engine.as_ref())?;
    plan.clock = clock.clone();
    let (node, cluster) = start_actors(&settings, plan, cluster_plan, folders, disk, gpus).await?;

    let parts = GatewayParts {
        node: node.clone(),
        cluster: cluster.clone(),
        engine,
        settings,
        warnings,
        recorded,
    };
    let gateway = match ultrakv_gateway::open(held, parts).await {
        Ok(gateway) => gateway,
        Err(error) => {
            shutdown::abandon_start(&cluster).await;
            return Err(gateway_failure(&error));
        }
    };
    Ok(Running {
        gateway,
        cluster,
        node,
        clock,
    })
}

async fn start_actors(
    settings: &Settings,
    mut plan: NodePlan,
    cluster_plan: ClusterPlan,
    folders: Folders,
    disk: Option<Disk>,
    gpus: Gpus,
) -> Result<(Node, ClusterHandle), Failure> {
    // Only a cluster member's blocks are requested by other nodes, so only a member reports them.
    let reports = settings
        .cluster
        .is_member()
        .then(|| ultrakv_cluster::block_reports(plan.devices.len(), gpus.count()));
    if let Some(reports) = &reports {
        let watcher = Arc::clone(reports);
        plan.watcher = Some(watcher);
    }
    let path = settings.lifecycle.memory_path.clone();
    let open = tokio::task::spawn_blocking(move || {
        let limit = memory::limit_bytes();
        let folder = path.map(|path| MemoryFolder::open(&path, &plan, &gpus, limit));
        (plan, gpus, folder.transpose())
    });
    let (plan, gpus, folder) = open
        .await
        .map_err(|error| Failure::caused("opening cache.memory_path", &error))?;
    let folder = folder.map_err(|error| memory_failure(&error))?;
    let node = Node::start_in(plan, disk, gpus, folder)
        .await
        .map_err(|error| Failure::caused("starting the actors", &error))?;
    let plan = ClusterPlan {
        reports,
        ..cluster_plan
    };
    let cluster = ClusterHandle::start(plan, folders, &node)
        .await
        .map_err(|error| cluster_failure(&error))?;
    Ok((node, cluster))
}

pub(crate) fn memory_failure(error: &MemoryFolderError) -> Failure {
    Failure::caused("opening cache.memory_path", error).code(error.code())
}

fn log_warning(warning: &Warning) {
    let Warning {
        code,
        key,
        origin,
        message,
        ..
    } = warning;
    tracing::warn!(code, key, %origin, "{message}");
}

/// Opens the folder of the entries, with the disk tier if there is one. A folder that cannot be used stops the start.
fn open_folders(settings: &Settings, clock: &Clock) -> Result<(Folders, Option<Disk>), Failure> {
    let folders = Folders::from_settings(settings);
    folders.check().map_err(|error| cluster_failure(&error))?;
    let path = settings.main_folder();
    let Some(path) = path.filter(|_| !settings.lifecycle.ephemeral) else {
        return Ok((folders, None));
    };
    let failure = |error| folder_failure(&path, &error);
    if !settings.persistence.enabled {
        let main = MainFolder::open(&path, clock.clone()).map_err(failure)?;
        return Ok((folders.with_main(main), None));
    }
    let bytes_max = settings.cache.bytes_max;
    let disk = Disk::open(&path, &settings.persistence, bytes_max, clock.clone());
    Ok((folders, Some(disk.map_err(failure)?)))
}

fn folder_failure(path: &Path, error: &DiskError) -> Failure {
    let opening = format!("opening {}", path.display());
    match error {
        DiskError::SameFolder { .. } => Failure::caused("opening persistence.block_paths", error)
            .code("persistence_unavailable")
            .hint("list one folder on each disk"),
        DiskError::Newer { .. } => Failure::caused(&opening, error)
            .code("persistence_newer")
            .hint("run the newer binary again, or set persistence.path to an empty folder"),
        _ => Failure::caused(&opening, error)
            .code("persistence_unavailable")
            .hint("stop the node that uses the folder, or make it writable for this user; or name another with --data or persistence.path; or keep nothing with --ephemeral"),
    }
}

/// Opens the GPUs. An unusable one causes a warning, and the node runs without its shard.
async fn gpus(loaded: &mut Loaded) -> Gpus {
    const KEY: &str = "cache.device";
    let mut gpus = Gpus::open(&loaded.settings.cache).await;
    if loaded.settings.hardware.numa {
        gpus.locate(Path::new("/"));
    }
    for problem in gpus.problems().iter().filter(|problem| problem.is_warning) {
        loaded.warnings.push(Warning {
            code: problem.code,
            key: KEY.to_owned(),
            origin: loaded.origins.get(KEY).cloned().unwrap_or(Origin::Default),
            message: format!(
                "a GPU cannot be used, so the node runs without it: {}",
                problem.detail
            ),
            hint: Some(problem.hint.to_owned()),
        });
    }
    gpus
}

/// Converts a cluster start error into a failure.
fn cluster_failure(error: &ClusterStartError) -> Failure {
    if let Some(error) = error.storage_error() {
        return Failure::caused("loading the entries", error).code(error.code());
    }
    Failure::caused("starting the cluster", error).code(error.code())
}

/// Converts a gateway start error into a failure.
fn gateway_failure(error: &StartError) -> Failure {
    let status = match error {
        // Errors in the operator's settings or files are usage errors.
        StartError::Auth(_)
        | StartError::Profile(_)
        | StartError::Target(_)
        | StartError::Audit { .. }
        | StartError::Tls { .. }
        | StartError::Exposed { .. } => Status::Usage,
        StartError::Bind { .. } | StartError::NoModel | StartError::Actors(_) => Status::Failed,
    };
    Failure {
        status,
        ..Failure::caused("opening the listeners", error)
            .code(error.code())
            .hint(error.hint())
    }
}

/// Plans the cache from the settings, for the block size of this model.
fn plan(settings: &Settings, engine: Option<&Engine>) -> Result<NodePlan, Failure> {
    let block_bytes = engine.map_or(0, |engine| engine.info().block_bytes);
    let plan = NodePlan::for_blocks(&settings.cache, block_bytes);
    plan.map_err(|error| Failure {
        status: Status::Usage,
        ..Failure::caused("planning the cache", &error).code(error.code())
    })
}

/// Loads the embedded model, unless external model servers are configured.
async fn model(settings: &Settings) -> Result<Option<Engine>, Failure> {
    let servers = &settings.model.servers;
    if servers.is_empty() {
        return load_model(settings).await.map(Some);
    }
    tracing::info!(?servers, "using remote model servers");
    Ok(None)
}

/// Loads the sentence model, if the settings name one, and gives it to the services.
async fn with_encoder(
    held: ReservedListeners,
    settings: &Settings,
) -> Result<ReservedListeners, Failure> {
    const STEP: &str = "loading the embedding model";
    let Some(given) = &settings.embedding.folder else {
        return Ok(held);
    };
    let folder = hub::folder_for_node(given, Part::Encoder).await?;
    let encoder = tokio::task::spawn_blocking(move || Encoder::load(&folder))
        .await
        .map_err(|error| Failure::caused(STEP, &error))?
        .map_err(|error| Failure::caused(STEP, &error).code(error.code()))?;
    tracing::info!(name = encoder.name(), "the embedding model is loaded");
    Ok(held.with_encoder(encoder))
}

/// Loads the model on a blocking thread.
async fn load_model(settings: &Settings) -> Result<Engine, Failure> {
    let source = match &settings.model.source {
        Source::BuiltIn => ModelSource::BuiltIn,
        Source::Reference { seed } => ModelSource::Reference { seed: *seed },
        Source::Folder(given) => {
            ModelSource::Folder(hub::folder_for_node(given, Part::Whole).await?)
        }
    };
    let options = EngineOptions {
        block_tokens: to_usize(settings.cache.block_tokens),
        kv_dtype: match settings.model.kv_dtype {
            KvDtype::F32 => Dtype::F32,
            KvDtype::F16 => Dtype::F16,
            KvDtype::Bf16 => Dtype::Bf16,
        },
        context_tokens_max: settings.model.context_tokens_max.map(to_usize),
        threads: settings
            .model
            .threads
            .map(to_usize)
            .or_else(buffer_limit::threads_max),
    };
    tracing::info!(?source, "loading the model");
    let loaded = tokio::task::spawn_blocking(move || Engine::load(&source, &options)).await;
    let engine = loaded
        .map_err(|error| Failure::caused("loading the model", &error))?
        .map_err(|error| Failure::caused("loading the model", &error).code(error.code()))?;
    let info = engine.info();
    tracing::info!(
        name = info.name,
        parameters = info.parameters,
        context_tokens = info.context_tokens,
        block_bytes = info.block_bytes,
        "the model is loaded"
    );
    if info.reference {
        tracing::info!(
            "using the seeded reference model: the computation is real, but its text is meaningless"
        );
    }
    Ok(engine)
}

/// Returns the warnings that `config plan` would give, now that the model's shape is known.
fn budget_warnings(loaded: &Loaded, engine: &Engine) -> Vec<Warning> {
    const KEY: &str = "cache.tokens_max";
    let settings = &loaded.settings;
    let layout = engine.info().layout;
    let shape = Shape {
        layers: layout.layers,
        kv_heads: layout.kv_heads,
        head_size: layout.head_size,
    };
    let plan = ultrakv_config::plan(&PlanRequest {
        shape,
        dtype: settings.model.kv_dtype.into(),
        strategy: settings.cache.strategy,
        settings,
    });
    let warning = |found: ultrakv_config::PlanWarning| Warning {
        code: found.code,
        key: KEY.to_owned(),
        origin: loaded.origins.get(KEY).cloned().unwrap_or(Origin::Default),
        message: found.message,
        hint: Some(found.hint),
    };
    plan.warnings.into_iter().map(warning).collect()
}
