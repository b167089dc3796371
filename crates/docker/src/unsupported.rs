//! The rest of Docker's API: each endpoint answers 501 and names the command that does its work here.
//!
//! They tell nothing of the cluster, so the least scope gets the answer: a wider one would not help.

use http::StatusCode;

use crate::call::Call;
use crate::error::Error;
use crate::reply::Reply;
use crate::route::routes;

/// Defines `ROUTES` from groups of endpoints, each with its refusal.
macro_rules! refuse {
    ($($($method:ident $path:literal),+ => $error:expr;)*) => {
        routes! { $($($method $path Discover => |call| refused(call, $error);)+)* }
    };
}

refuse! {
    POST "/swarm/init", POST "/swarm/join" => already_in_a_swarm();
    POST "/swarm/leave" => Error::unsupported("leaving the swarm", "`clusterctl node drain`, stop the worker, then `clusterctl node rm`");
    POST "/swarm/update" => Error::unsupported("changing the swarm", "`clusterctl cluster update`, `clusterctl cluster token --rotate`, `clusterctl cluster autolock` or `clusterctl cluster ca rotate`");
    GET "/swarm/unlockkey" => Error::unsupported("reading the unlock key", "`clusterctl cluster unlock-key`");
    POST "/swarm/unlock" => Error::unsupported("unlocking a manager", "`cluster-manager unlock` on its machine");

    POST "/containers/create" => Error::unsupported("containers outside services", "`clusterctl service create`, `clusterctl run` for a program that ends, or `clusterctl stack deploy` for a Compose file");
    POST "/containers/{}/start", POST "/containers/{}/stop", POST "/containers/{}/kill", POST "/containers/{}/pause", POST "/containers/{}/unpause"
        => Error::unsupported("starting and stopping single containers", "`clusterctl service scale` or `clusterctl service restart`");
    POST "/containers/{}/restart" => Error::unsupported("restarting a single container", "`clusterctl service restart`");
    POST "/containers/{}/update", POST "/containers/{}/rename" => Error::unsupported("changing a single container", "`clusterctl service update`");
    POST "/containers/prune" => removing_containers();
    POST "/containers/{}/attach", GET "/containers/{}/attach/ws", POST "/containers/{}/resize"
        => Error::unsupported("attaching to a container", "`clusterctl service logs --follow` or `clusterctl exec`");
    GET "/containers/{}/archive", HEAD "/containers/{}/archive", PUT "/containers/{}/archive", GET "/containers/{}/export", GET "/containers/{}/changes"
        => Error::unsupported("the files of a container", "`clusterctl cp`");
    GET "/containers/{}/checkpoints", POST "/containers/{}/checkpoints" => Error::unsupported("checkpoints", "`clusterctl volume backup` for a service's data");

    POST "/build", POST "/build/prune", POST "/build/cancel", POST "/session", POST "/grpc", POST "/commit"
        => Error::unsupported("building images", "another Docker context to build, then `clusterctl image load`; or `clusterctl stack deploy --build`");
    POST "/images/create" => Error::unsupported("pulling images, which workers do for their tasks", "`clusterctl service create`, or `clusterctl stack deploy` for a Compose file");
    POST "/images/load" => Error::unsupported("loading images", "`clusterctl image load`");
    DELETE "/images/{}" => Error::unsupported("removing images", "`clusterctl image rm`");
    POST "/images/prune" => Error::unsupported("pruning images", "`clusterctl image prune`");
    POST "/images/{}/tag" => Error::unsupported("tagging images", "`cluster-worker image tag` on the node");
    POST "/images/{}/push", GET "/images/{}/get", GET "/images/get", GET "/images/{}/history", GET "/images/search"
        => Error::unsupported("pushing, saving and searching images, and their history", "another Docker context; `clusterctl image ls` shows what the workers have");

    POST "/networks/{}/connect" => Error::unsupported("connecting a single container", "`clusterctl service update --network-add`");
    POST "/networks/{}/disconnect" => Error::unsupported("disconnecting a single container", "`clusterctl service update --network-rm`");

    POST "/volumes/create" => Error::unsupported("creating volumes", "`clusterctl volume create`; `clusterctl stack deploy` and `clusterctl service create` make those that they mount");
    PUT "/volumes/{}" => Error::unsupported("changing volumes", "`clusterctl volume update`");
    POST "/volumes/prune" => removing_volumes();

    GET "/plugins/privileges", POST "/plugins/pull", POST "/plugins/create", GET "/plugins/{}/json", DELETE "/plugins/{}",
    POST "/plugins/{}/enable", POST "/plugins/{}/disable", POST "/plugins/{}/upgrade", POST "/plugins/{}/push", POST "/plugins/{}/set"
        => Error::unsupported("plugins", "`clusterctl volume create` for storage, or `clusterctl log-target create` for logs");
}

/// A client that is still sending when the connection closes reports a broken pipe instead of the message.
async fn refused(mut call: Call, error: Error) -> Result<Reply, Error> {
    call.skip_body().await;
    Err(error)
}

pub fn removing_containers() -> Error {
    Error::unsupported(
        "removing containers, which go with their tasks",
        "`clusterctl service scale` or `clusterctl service rm`",
    )
}

pub fn removing_volumes() -> Error {
    Error::unsupported(
        "removing volumes",
        "`clusterctl volume rm`; `clusterctl volume ls --unused` lists the unused ones",
    )
}

pub fn compose() -> Error {
    Error::unsupported(
        "Compose, which creates containers outside services",
        "`clusterctl stack deploy`",
    )
}

/// Scripts that begin with `docker swarm init` go on after these words.
fn already_in_a_swarm() -> Error {
    let message = "This node is already part of a swarm. To add a machine, use `clusterctl cluster \
                   token`; for a new cluster, `clusterctl cluster init`";
    Error::new(StatusCode::SERVICE_UNAVAILABLE, message)
}
