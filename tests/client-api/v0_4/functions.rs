//! The constants, functions and methods of 0.4.0, apart from the plain RPCs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_client::contexts::{self, Selection, Store};
use cluster_client::control::{self, ExecRequest, ExecResponse, ExecStart};
use cluster_client::ssh::{self, SshAccess};
use cluster_client::view::{self, LossView, NodeView, RouteView};
use cluster_client::{Client, Clock, Code, Context, Error, Exit, types};
use cluster_identity::{ContextError, Identity};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::rpcs::returns;

fn client(
    client: &mut Client,
    context: &Context,
    chunks: mpsc::Receiver<control::LoadImagesRequest>,
) {
    let _: fn(&Selection, Duration) -> Result<Client, Error> = Client::open;
    let _: fn(&Context, Duration) -> Result<Client, Error> = Client::new;
    let _: fn(Client, &Clock) -> Client = Client::with_clock;
    let _: fn(Client, Duration) -> Client = Client::with_timeout;
    let _: fn(Client, SshAccess) -> Client = Client::with_ssh;
    let _: fn(&Client) -> &Context = Client::context;
    let _: fn(&Client) -> &Clock = Client::clock;
    let _: fn(&mut Client) = Client::leave_manager;
    let _: fn(&Client) -> bool = Client::queues_changes;
    let _: fn(&Client) -> bool = Client::knows_routes;
    let _: fn(&Client) -> bool = Client::protects_volumes;
    let _: fn(&Client) -> bool = Client::lists_warnings;
    let _: fn(&Client) -> bool = Client::supports_console;
    let _: fn(&Client) -> bool = Client::serves_docker;
    let _: fn(&Clock) -> u64 = Clock::now_ms;
    returns::<u8>(client.or_refusal(Ok(0)));
    returns::<(String, _)>(client.caller());
    returns::<(mpsc::Sender<ExecRequest>, Streaming<ExecResponse>)>(
        client.exec(ExecStart::default()),
    );
    returns::<Streaming<control::LoadImagesResponse>>(client.load_images(chunks));
    returns::<Vec<types::Service>>(client.all_services(true));
    returns::<Vec<control::QueuedChange>>(client.queued_changes(true));
    returns::<()>(client.refuse_unless_protects_volumes());
    returns::<control::ListRoutesResponse>(client.all_routes("service", true));
    returns::<Vec<types::Node>>(client.all_nodes(true));
    returns::<Vec<types::Task>>(client.all_tasks("service", "node", true));
    returns::<Context>(client.renew(context));
}

/// Programs can use the rights, but cannot name their type.
async fn rights(client: &mut Client) -> Result<(), Error> {
    let (_, rights) = client.caller().await?;
    let _: (bool, &'static str, String) =
        (rights.is_admin(), rights.role.name(), rights.role.to_string());
    let _: Vec<String> = rights.allowed.iter().map(ToString::to_string).collect();
    let _: std::collections::BTreeSet<String> = rights.stacks;
    Ok(())
}

fn errors(error: Error) {
    let _: [Error; 4] =
        [Error::refused(""), Error::usage(""), Error::unreachable(""), Error::timed_out("")];
    let _: [fn(String) -> Error; 4] =
        [Error::refused, Error::usage, Error::unreachable, Error::timed_out];
    let _: Error = error.hint("").hint(String::new()).cause("").cause(String::new());
    let _: fn(i32) -> Error = Error::interrupted;
    let _: fn() -> Error = Error::reader_left;
    let _: fn(&(dyn std::error::Error + 'static)) -> Error = Error::caused;
    let _: fn(&tonic::Status) -> Error = Error::from_status;
    let _: fn(Exit) -> i32 = Exit::code;
    let _: &'static [Code] = Code::ALL;
    let _: [fn(Code) -> &'static str; 3] = [Code::as_str, Code::description, Code::hint];
    let _: fn(Code) -> tonic::Code = Code::grpc;
    let _: fn(Code) -> bool = Code::is_retryable;
}

fn contexts(context: &Context) {
    let _: &'static str = contexts::ADMIN_FILE;
    let _: fn() -> Result<Store, Error> = Store::of_user;
    let _: fn(&Store) -> &Path = Store::folder;
    let _: fn(&Store) -> Result<Vec<String>, Error> = Store::names;
    let _: fn(&Store) -> Result<Option<String>, Error> = Store::current;
    let _: fn(&Store, &str) -> Result<(), Error> = Store::set_current;
    let _: fn(&Store, &str) -> Result<Context, Error> = Store::load;
    let _: fn(&Store, &Context, bool) -> Result<(), Error> = Store::save;
    let _: fn(&Store, &str) -> Result<(), Error> = Store::remove;
    let _: fn(&Store, &str) -> PathBuf = Store::path;
    let _: fn(&Selection) -> Result<Context, Error> = Selection::load;
    let _: fn(&Selection) -> Result<Option<Context>, Error> = Selection::find;
    let _: fn(&Selection) -> Result<PathBuf, Error> = Selection::path;
    let _: fn(&Path) -> Result<Context, Error> = contexts::load;
    let _: fn(&Path, &Context) -> Result<SshAccess, Error> = contexts::ssh_access;
    let _: fn(&Path, &Context) -> Result<(), Error> = contexts::write;
    let _: fn(&Path) -> bool = contexts::is_kept_here;
    let _: fn(&str, Vec<String>, &Identity) -> Result<Context, ContextError> = Context::new;
    let _: fn(&Path) -> Result<Context, ContextError> = Context::load;
    let _: fn(&Context, &Path) -> Result<(), ContextError> = Context::save;
    let _: fn(&Context) -> Result<Vec<u8>, ContextError> = Context::encode;
    let _: fn(&Context) -> Result<Identity, ContextError> = Context::identity;
    let _: &str = context.key_pem.expose();
}

fn ssh() {
    let _: usize = ssh::MAX_HOSTS;
    let _: fn(&str) -> Result<String, String> = ssh::parse_host;
    let _: [SshAccess; 2] = [SshAccess::new(vec![String::new()], true), SshAccess::new(None, true)];
    let _: fn(&Path, &str) -> Result<SshAccess, Error> = SshAccess::load;
    let _: fn(&SshAccess, &Path, &str) -> Result<(), Error> = SshAccess::save;
}

fn views() {
    let _: fn(&control::VolumePart, u64) -> LossView = LossView::new;
    let _: [LossView; 4] = [
        LossView::SecondCopy { age_ms: 0_u64 },
        LossView::Backup { age_ms: 0_u64 },
        LossView::Unknown,
        LossView::Everything,
    ];
    let _: [fn(&NodeView) -> Option<&str>; 2] = [NodeView::trouble, NodeView::panic];
    let _: fn(&RouteView) -> String = RouteView::name;
    let _: fn(&types::Task) -> String = view::task_name;
}
