//! Moves volumes off a server.

use cluster_client::Error;
use cluster_pb::control::v1::{MoveVolumeRequest, Volume, VolumePart};

use super::MaintenanceRun;
use super::waits::{list_volumes, parts};

impl MaintenanceRun<'_> {
    /// Moves a part away from `from`, and waits. It may be moving or gone already, with another part of its task. Returns the
    /// reason if the managers refuse each of the `destinations`.
    pub async fn move_part(
        &mut self,
        volume: &Volume,
        part: &VolumePart,
        from: &str,
        destinations: &[String],
    ) -> Result<Option<Error>, Error> {
        let name = format!("{}/{}", volume.name, part.name);
        let find = async |client: &mut cluster_client::Client| {
            let volumes = list_volumes(client).await?;
            let found =
                parts(&volumes).find(|(other, _, part)| *other == name && part.node == from);
            Ok(found.map(|(.., part)| part.clone()))
        };
        if self.retry(find).await?.is_some_and(|part| part.moves_to.is_empty()) {
            let mut refusal = Some(Error::refused("no other worker accepts tasks"));
            for node in destinations {
                let request = MoveVolumeRequest {
                    volume: volume.name.clone(),
                    part: part.name.clone(),
                    node: node.clone(),
                };
                refusal = self
                    .retry(async |client| client.move_volume(request.clone()).await)
                    .await
                    .err();
                if refusal.is_none() {
                    self.report(&format!("{from}: moving {name} to {node}"));
                    break;
                }
            }
            if refusal.is_some() {
                return Ok(refusal);
            }
        }
        self.wait_until(None, async |client| match find(client).await? {
            None => Ok(None),
            Some(part) if part.moves_to.is_empty() => {
                Err(Error::refused(format!("{name} did not move, and stays on {from}"))
                    .cause(part.trouble))
            }
            Some(part) => Ok(Some(format!("{name} is being copied to {}", part.moves_to))),
        })
        .await
        .map(|()| None)
    }
}
