//! Service endpoints. `spec` translates service specs, and `view` adds a service's status.

mod view;
mod warnings;

use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::{FileKind, Service};
use http::StatusCode;
use serde_json::json;

use self::view::ServiceRenderer;
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::registry;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::spec::{self, PreparedSpec, ReferencedObjects, Spec};

routes! {
    GET "/services" Discover => list;
    GET "/services/{}" Discover => inspect;
    POST "/services/create" Manage => create;
    POST "/services/{}/update" Manage => update;
    DELETE "/services/{}" Manage => remove;
}

/// From this minor API version on, clients resolve tags to digests themselves. A tag that such a client sends without a
/// digest is meant to stay unpinned, so the managers must not resolve it.
const CLIENT_PINNING_MIN_VERSION: u32 = 30;

async fn list(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(&["id", "label", "mode", "name", "runtime"])?;
    let (objects, networks) = (ctx.objects().await?, ctx.engine.list_cache.networks().await?);
    let include_status = ctx.is_flag_set("status");
    let matching = objects.services.values().filter(|service| {
        service.spec.as_ref().is_some_and(|spec| {
            filters.matches_prefix("id", &service.id)
                && filters.matches_prefix("name", &spec.name)
                && filters.matches_exact("mode", view::mode(spec))
                && filters.matches_exact("runtime", "container")
                && (filters.values("label").is_empty()
                    || filters.matches_labels("label", &spec::user_labels(spec)))
        })
    });
    let (matching, rights): (Vec<_>, _) = (matching.cloned().collect(), ctx.rights);
    Ok(reply::chunked_list(matching, move |services| {
        let renderer = ServiceRenderer { objects: &objects, networks: &networks, rights: &rights };
        let render = |service: &Service| {
            let mut rendered = renderer.render(service, false);
            if include_status {
                rendered["ServiceStatus"] = view::task_counts_json(service);
            }
            rendered
        };
        services.iter().map(|service| render(service)).collect()
    }))
}

async fn inspect(ctx: RequestContext) -> Result<Reply, DockerError> {
    let (objects, networks) = (ctx.objects().await?, ctx.engine.list_cache.networks().await?);
    let renderer = ServiceRenderer { objects: &objects, networks: &networks, rights: &ctx.rights };
    Ok(reply::ok(
        renderer.render(objects.find_service(&ctx.name)?, ctx.is_flag_set("insertDefaults")),
    ))
}

/// Calls `translate` with freshly fetched networks, secrets and configs.
async fn with_referenced_objects<T>(
    ctx: &RequestContext,
    translate: impl FnOnce(&ReferencedObjects<'_>) -> Result<T, DockerError>,
) -> Result<T, DockerError> {
    let list_cache = &ctx.engine.list_cache;
    list_cache.invalidate().await;
    let (networks, secrets, configs) = futures::try_join!(
        list_cache.networks(),
        list_cache.files(FileKind::Secret),
        list_cache.files(FileKind::Config)
    )?;
    translate(&ReferencedObjects { networks: &networks, secrets: &secrets, configs: &configs })
}

async fn create(mut ctx: RequestContext) -> Result<Reply, DockerError> {
    let mut sent: Spec = ctx.body().await?;
    if sent.name.is_empty() {
        sent.name = generate_name();
    }
    let mut prepared = with_referenced_objects(&ctx, |refs| spec::create(sent, refs)).await?;
    prepare_image(&ctx, &mut prepared, None).await?;
    let PreparedSpec { spec, mut warnings, .. } = prepared;
    let keep_tag = ctx.api_version >= CLIENT_PINNING_MIN_VERSION;
    let request = pb::CreateServiceRequest { spec: Some(spec), keep_tag, ..Default::default() };
    let created = ctx.control.create_service(request).await.map_err(spec::to_docker_error)?;
    ctx.engine.mirror.wait_until_visible(|objects| objects.index >= created.version).await;
    warnings.extend(created.warnings);
    warnings.extend(warnings::for_service(&ctx, &created.id).await);
    Ok(reply::created(json!({ "ID": created.id, "Warnings": warnings })))
}

fn generate_name() -> String {
    use std::hash::{BuildHasher, RandomState};
    format!("service-{:08x}", RandomState::new().hash_one(()) >> 32)
}

/// Stores the request's registry credentials. If the image is new, has the form `NAME:TAG@DIGEST`, and its tag
/// currently resolves to that digest, the digest is moved to a separate field. With the digest in the name, deploy
/// hooks (webhooks that update a service's image) could never resolve the tag again.
async fn prepare_image(
    ctx: &RequestContext,
    prepared: &mut PreparedSpec,
    old_service: Option<&Service>,
) -> Result<(), DockerError> {
    registry::store_login(ctx, prepared.image()).await?;
    let old_container =
        old_service.and_then(|service| service.spec.as_ref()?.task.as_ref()?.container.as_ref());
    let is_new = old_container.is_none_or(|container| container.image != prepared.image());
    let Some((name, digest)) = prepared.name_and_digest().filter(|_| is_new) else { return Ok(()) };
    let request = pb::ResolveImageRequest { image: name.to_owned(), credentials: None };
    if ctx.control.resolve_image(request).await.is_ok_and(|resolved| resolved.digest == digest) {
        prepared.split_off_digest();
    }
    Ok(())
}

async fn update(mut ctx: RequestContext) -> Result<Reply, DockerError> {
    // Registry logins are stored for the whole cluster, so `spec` and `previous-spec` have the same effect.
    if !matches!(
        ctx.query_param("registryAuthFrom").as_deref(),
        None | Some("spec" | "previous-spec")
    ) {
        return Err(DockerError::invalid(
            "unsupported registryAuthFrom value; use spec or previous-spec",
        ));
    }
    let version = ctx.object_version()?;
    let body = ctx.json().await;
    let mut service = ctx.objects().await?.find_service(&ctx.name)?.clone();
    // The client may have read the service from another server, before our mirror received that version.
    if service.version < version {
        service = fetch_service(&ctx, &service.id).await?;
    }
    if service.version != version {
        return Err(DockerError::out_of_sequence());
    }
    let warnings = match ctx.query_param("rollback").as_deref() {
        None | Some("none") => {
            let sent: Spec = crate::lenient::from_value(&body?)?;
            let mut prepared = with_referenced_objects(&ctx, |refs| {
                spec::update(sent, &service, ctx.api_version, refs)
            })
            .await?;
            prepare_image(&ctx, &mut prepared, Some(&service)).await?;
            submit_update(&ctx, &service, prepared).await?
        }
        Some("previous") => roll_back(&ctx, &service).await?,
        Some(_) => return Err(DockerError::invalid("unrecognized rollback option; use previous")),
    };
    Ok(reply::ok(json!({ "Warnings": warnings })))
}

async fn fetch_service(ctx: &RequestContext, id: &str) -> Result<Service, DockerError> {
    let request = pb::GetServiceRequest { service: id.to_owned(), stale: false };
    ctx.control
        .get_service(request)
        .await?
        .service
        .ok_or_else(|| DockerError::not_found("service", id))
}

/// Submits the update and returns its warnings.
async fn submit_update(
    ctx: &RequestContext,
    service: &Service,
    prepared: PreparedSpec,
) -> Result<Vec<String>, DockerError> {
    let PreparedSpec { spec, mut warnings, resolve_tag } = prepared;
    let request = pb::UpdateServiceRequest {
        id: service.id.clone(),
        version: service.version,
        spec: Some(spec),
        look_up_tag: resolve_tag,
        keep_tag: ctx.api_version >= CLIENT_PINNING_MIN_VERSION && !resolve_tag,
        ..Default::default()
    };
    let updated = ctx.control.update_service(request).await.map_err(spec::to_docker_error)?;
    ctx.engine.mirror.wait_until_visible(|objects| objects.index >= updated.version).await;
    warnings.extend(updated.warnings);
    warnings.extend(warnings::for_service(ctx, &service.id).await);
    Ok(warnings)
}

/// Restores the previous spec. This takes two writes if the last update changed both the task spec and other fields.
async fn roll_back(ctx: &RequestContext, original: &Service) -> Result<Vec<String>, DockerError> {
    let (objects, networks) = (ctx.objects().await?, ctx.engine.list_cache.networks().await?);
    let current = spec::to_docker_spec(original, &networks);
    let Some(previous) = spec::previous_spec(
        original,
        &current,
        objects.task_spec_at(&original.id, original.previous),
        &networks,
    ) else {
        return Err(DockerError::invalid(format!(
            "service {} does not have a previous spec",
            current.name
        )));
    };
    let mut service = original.clone();
    if !previous.is_same_task {
        let request = pb::RollBackServiceRequest {
            id: original.id.clone(),
            version: original.version,
            to: 0,
        };
        let version = ctx.control.roll_back_service(request).await?.version;
        ctx.engine.mirror.wait_until_visible(|objects| objects.index >= version).await;
        service = fetch_service(ctx, &original.id).await?;
        // A concurrent update has changed the service since the rollback, and takes precedence.
        if service.version != version {
            return Ok(Vec::new());
        }
    }
    match with_referenced_objects(ctx, |refs| {
        spec::finish_rollback(previous.spec, original, &service, refs)
    })
    .await?
    {
        Some(prepared) => submit_update(ctx, &service, prepared).await,
        None => Ok(Vec::new()),
    }
}

async fn remove(ctx: RequestContext) -> Result<Reply, DockerError> {
    let id = ctx.objects().await?.find_service(&ctx.name)?.id.clone();
    let request = pb::RemoveServiceRequest { service: id.clone(), version: None };
    ctx.control.remove_service(request).await?;
    ctx.engine.mirror.wait_until_visible(|objects| !objects.services.contains_key(&id)).await;
    // Cached networks, secrets and configs list the services that use them, so they are now stale.
    ctx.engine.list_cache.invalidate().await;
    Ok(reply::empty(StatusCode::OK))
}
