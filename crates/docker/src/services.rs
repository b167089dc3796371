//! Services: the handlers. `spec` translates, and `view` adds how a service stands.

mod view;
mod warnings;

use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::{FileKind, Service};
use http::StatusCode;
use serde_json::json;

use self::view::View;
use crate::call::Call;
use crate::error::Error;
use crate::registry;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::spec::{self, Known, Spec, Written};

routes! {
    GET "/services" Discover => list;
    GET "/services/{}" Discover => inspect;
    POST "/services/create" Manage => create;
    POST "/services/{}/update" Manage => update;
    DELETE "/services/{}" Manage => remove;
}

/// From this API on, clients look tags up themselves, and a tag without a digest is meant to stay one.
const CLIENTS_PIN_SINCE: u32 = 30;

async fn list(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(&["id", "label", "mode", "name", "runtime"])?;
    let (objects, networks) = (call.objects().await?, call.engine.lists.networks().await?);
    let has_status = call.is_set("status");
    let admitted = objects.services.values().filter(|service| {
        service.spec.as_ref().is_some_and(|spec| {
            filters.admit_prefix("id", &service.id)
                && filters.admit_prefix("name", &spec.name)
                && filters.admit_equal("mode", view::mode(spec))
                && filters.admit_equal("runtime", "container")
                && (filters.values("label").is_empty()
                    || filters.admit_labels("label", &spec::labels(spec)))
        })
    });
    let (admitted, rights): (Vec<_>, _) = (admitted.cloned().collect(), call.rights);
    Ok(reply::long_list(admitted, move |services| {
        let view = View { objects: &objects, networks: &networks, rights: &rights };
        let show = |service: &Service| {
            let mut shown = view.service(service, false);
            if has_status {
                shown["ServiceStatus"] = view::status(service);
            }
            shown
        };
        services.iter().map(|service| show(service)).collect()
    }))
}

async fn inspect(call: Call) -> Result<Reply, Error> {
    let (objects, networks) = (call.objects().await?, call.engine.lists.networks().await?);
    let view = View { objects: &objects, networks: &networks, rights: &call.rights };
    Ok(reply::ok(view.service(objects.find_service(&call.name)?, call.is_set("insertDefaults"))))
}

/// Gives `translate` the networks, secrets and configs as they are now.
async fn with_known<T>(
    call: &Call,
    translate: impl FnOnce(&Known<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let lists = &call.engine.lists;
    lists.forget().await;
    let (networks, secrets, configs) = futures::try_join!(
        lists.networks(),
        lists.files(FileKind::Secret),
        lists.files(FileKind::Config)
    )?;
    translate(&Known { networks: &networks, secrets: &secrets, configs: &configs })
}

async fn create(mut call: Call) -> Result<Reply, Error> {
    let mut sent: Spec = call.body().await?;
    if sent.name.is_empty() {
        sent.name = made_up_name();
    }
    let mut written = with_known(&call, |known| spec::create(sent, known)).await?;
    prepare_image(&call, &mut written, None).await?;
    let Written { spec, mut warnings, .. } = written;
    let keep_tag = call.version >= CLIENTS_PIN_SINCE;
    let request = pb::CreateServiceRequest { spec: Some(spec), keep_tag, ..Default::default() };
    let created = call.control.create_service(request).await.map_err(spec::in_their_words)?;
    call.engine.mirror.until(|objects| objects.index >= created.version).await;
    warnings.extend(created.warnings);
    warnings.extend(warnings::after_write(&call, &created.id).await);
    Ok(reply::created(json!({ "ID": created.id, "Warnings": warnings })))
}

fn made_up_name() -> String {
    use std::hash::{BuildHasher, RandomState};
    format!("service-{:08x}", RandomState::new().hash_one(()) >> 32)
}

/// Stores the login that came along. A new digest that only says what its tag leads to is stored apart from the name:
/// else deploy hooks could never look that tag up again.
async fn prepare_image(
    call: &Call,
    written: &mut Written,
    before: Option<&Service>,
) -> Result<(), Error> {
    registry::store_login(call, written.image()).await?;
    let before = before.and_then(|it| it.spec.as_ref()?.task.as_ref()?.container.as_ref());
    let is_new = before.is_none_or(|container| container.image != written.image());
    let Some((name, digest)) = written.pinned_tag().filter(|_| is_new) else { return Ok(()) };
    let request = pb::ResolveImageRequest { image: name.to_owned(), credentials: None };
    if call.control.resolve_image(request).await.is_ok_and(|found| found.digest == digest) {
        written.follow_tag();
    }
    Ok(())
}

async fn update(mut call: Call) -> Result<Reply, Error> {
    // Logins belong to the cluster, so both specs have the same.
    if !matches!(
        call.parameter("registryAuthFrom").as_deref(),
        None | Some("spec" | "previous-spec")
    ) {
        return Err(Error::invalid(
            "unsupported registryAuthFrom value; use spec or previous-spec",
        ));
    }
    let version = call.read_version()?;
    let body = call.json().await;
    let mut service = call.objects().await?.find_service(&call.name)?.clone();
    // The client may have read it elsewhere, and before our copy had it.
    if service.version < version {
        service = read(&call, &service.id).await?;
    }
    if service.version != version {
        return Err(Error::out_of_sequence());
    }
    let warnings = match call.parameter("rollback").as_deref() {
        None | Some("none") => {
            let sent: Spec = crate::lenient::read(&body?)?;
            let mut written =
                with_known(&call, |known| spec::update(sent, &service, call.version, known))
                    .await?;
            prepare_image(&call, &mut written, Some(&service)).await?;
            write(&call, &service, written).await?
        }
        Some("previous") => roll_back(&call, &service).await?,
        Some(_) => return Err(Error::invalid("unrecognized rollback option; use previous")),
    };
    Ok(reply::ok(json!({ "Warnings": warnings })))
}

async fn read(call: &Call, id: &str) -> Result<Service, Error> {
    let request = pb::GetServiceRequest { service: id.to_owned(), stale: false };
    call.control.get_service(request).await?.service.ok_or_else(|| Error::not_found("service", id))
}

/// Returns the warnings.
async fn write(call: &Call, service: &Service, written: Written) -> Result<Vec<String>, Error> {
    let Written { spec, mut warnings, looks_up_tag } = written;
    let request = pb::UpdateServiceRequest {
        id: service.id.clone(),
        version: service.version,
        spec: Some(spec),
        look_up_tag: looks_up_tag,
        keep_tag: call.version >= CLIENTS_PIN_SINCE && !looks_up_tag,
        ..Default::default()
    };
    let updated = call.control.update_service(request).await.map_err(spec::in_their_words)?;
    call.engine.mirror.until(|objects| objects.index >= updated.version).await;
    warnings.extend(updated.warnings);
    warnings.extend(warnings::after_write(call, &service.id).await);
    Ok(warnings)
}

/// Two writes where the last update changed both the task and something else.
async fn roll_back(call: &Call, was: &Service) -> Result<Vec<String>, Error> {
    let (objects, networks) = (call.objects().await?, call.engine.lists.networks().await?);
    let shown = spec::present(was, &networks);
    let Some(previous) =
        spec::previous(was, &shown, objects.revision(&was.id, was.previous), &networks)
    else {
        return Err(Error::invalid(format!(
            "service {} does not have a previous spec",
            shown.name
        )));
    };
    let mut service = was.clone();
    if !previous.is_same_task {
        let request =
            pb::RollBackServiceRequest { id: was.id.clone(), version: was.version, to: 0 };
        let version = call.control.roll_back_service(request).await?.version;
        call.engine.mirror.until(|objects| objects.index >= version).await;
        service = read(call, &was.id).await?;
        // Somebody has changed it since, and has the last word.
        if service.version != version {
            return Ok(Vec::new());
        }
    }
    match with_known(call, |known| spec::finish_rollback(previous.spec, was, &service, known))
        .await?
    {
        Some(written) => write(call, &service, written).await,
        None => Ok(Vec::new()),
    }
}

async fn remove(call: Call) -> Result<Reply, Error> {
    let id = call.objects().await?.find_service(&call.name)?.id.clone();
    let request = pb::RemoveServiceRequest { service: id.clone(), version: None };
    call.control.remove_service(request).await?;
    call.engine.mirror.until(|objects| !objects.services.contains_key(&id)).await;
    // Networks and files list the services that use them.
    call.engine.lists.forget().await;
    Ok(reply::empty(StatusCode::OK))
}
