//! Renews a context's certificate while the managers still accept the current one.

use std::time::Duration;

use cluster_identity::{Context, Identity, KeyAndCsr, LeafCertificate, now_unix, renew_at};
use cluster_pb::ca::v1::RenewRequest;
use cluster_pb::ca::v1::ca_client::CaClient;

use super::Client;
use crate::contexts;
use crate::error::Error;

/// Timeout for an automatic renewal. After a timeout, the next process that uses the context retries the renewal.
const AUTO_RENEW_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Returns the context with a new key and certificate, and with the current CAs.
    pub async fn renew(&mut self, context: &Context) -> Result<Context, Error> {
        let key = KeyAndCsr::generate().map_err(|error| Error::caused(&error))?;
        let request = RenewRequest { csr_der: key.csr_pem.clone().into_bytes() };
        let (_, channel) = self.dial().await?;
        let mut ca = CaClient::new(channel);
        let result = tokio::time::timeout(self.timeout, ca.renew(request)).await;
        let response = result
            .map_err(|_| Error::timed_out("no manager renewed the certificate in time"))?
            .map_err(|status| Error::from_status(&status))?
            .into_inner();
        let identity = Identity::new(response.chain, key.key_pem, response.ca)
            .map_err(|error| Error::caused(&error))?;
        let fresh = Context::new(&context.name, context.managers.clone(), &identity)
            .map_err(|error| Error::caused(&error))?;
        Ok(Context { learned: context.learned.clone(), ..fresh })
    }

    /// Renews a stored context once half of its certificate's lifetime has passed, so that occasional use is enough to
    /// keep access to the cluster. A failed renewal does not affect the request.
    pub(super) async fn renew_if_due(&mut self) {
        let Some(file) = self.context_file.clone() else { return };
        if std::mem::replace(&mut self.renewal_checked, true) || !is_renewal_due(&self.context) {
            return;
        }
        let old = self.context.clone();
        if let Ok(Ok(fresh)) = tokio::time::timeout(AUTO_RENEW_TIMEOUT, self.renew(&old)).await {
            contexts::save_renewed(&file, &old, fresh);
        }
    }
}

/// Returns whether half of the certificate's lifetime has passed.
fn is_renewal_due(context: &Context) -> bool {
    let leaf = LeafCertificate::from_pem(&context.chain_pem);
    leaf.is_ok_and(|leaf| now_unix() >= renew_at(leaf.not_before, leaf.not_after, 0.0))
}

#[cfg(test)]
mod tests {
    use cluster_identity::{
        AlpnProtocol, ClusterCa, Role, Subject, TlsIdentity, TlsServer, serve_tls,
    };
    use cluster_pb::ca::v1 as pb;
    use cluster_pb::ca::v1::ca_server::{Ca as CaRpc, CaServer};
    use tokio::net::TcpListener;
    use tonic::transport::Server;
    use tonic::{Request, Response, Status};

    use super::*;
    use crate::contexts::Store;
    use crate::testing::{ca, member};

    const DAY: Duration = Duration::from_secs(86_400);

    fn subject(ca: &ClusterCa) -> Subject {
        let (role, cluster_id) = (Role::Admin, ca.cluster_id().to_owned());
        Subject { role, node_id: "admin1".into(), cluster_id }
    }

    /// A fake manager that only renews certificates.
    struct FakeCaServer(ClusterCa);

    #[tonic::async_trait]
    impl CaRpc for FakeCaServer {
        async fn renew(
            &self,
            request: Request<RenewRequest>,
        ) -> Result<Response<pb::RenewResponse>, Status> {
            let csr = request.into_inner().csr_der;
            let chain = self.0.sign(&csr, &subject(&self.0), now_unix(), 90 * DAY).unwrap();
            Ok(Response::new(pb::RenewResponse { chain, ca: self.0.cert_pem().to_owned() }))
        }

        async fn join(
            &self,
            _: Request<pb::JoinRequest>,
        ) -> Result<Response<pb::JoinResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn log_in(
            &self,
            _: Request<pb::LogInRequest>,
        ) -> Result<Response<pb::LogInResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn recover(
            &self,
            _: Request<pb::RecoverRequest>,
        ) -> Result<Response<pb::RenewResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn confirm_trust(
            &self,
            _: Request<pb::ConfirmTrustRequest>,
        ) -> Result<Response<pb::ConfirmTrustResponse>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    #[tokio::test]
    async fn stored_context_is_renewed_after_half_its_lifetime() -> Result<(), Error> {
        let authority = ca("c1");
        let dir = tempfile::tempdir().unwrap();
        let store = Store::in_dir(dir.path());
        let identity = TlsIdentity::new(member(&authority, Role::Manager, "m1")).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = serve_tls(listener, TlsServer::new(&identity, AlpnProtocol::Grpc));
        let signer = ClusterCa::from_pem(authority.cert_pem(), authority.key_pem()).unwrap();
        let server = Server::builder().add_service(CaServer::new(FakeCaServer(signer)));
        tokio::spawn(server.serve_with_incoming(incoming));
        for (name, age_days, is_renewed) in [("young", 40, false), ("old", 50, true)] {
            let issued_at = now_unix() - age_days * DAY.as_secs();
            let user_identity = authority.issue(&subject(&authority), issued_at, 90 * DAY).unwrap();
            let context = Context::new(name, vec![address.clone()], &user_identity).unwrap();
            store.save(&context, false)?;
            let mut client = Client::new(&context, Duration::from_secs(10))?;
            client.renew_if_due().await;
            assert_eq!(
                store.load(name)?.chain_pem,
                context.chain_pem,
                "the client has no file to update"
            );
            client.context_file = Some(store.path(name));
            client.renew_if_due().await;
            let stored = store.load(name)?;
            assert_eq!(stored.chain_pem != context.chain_pem, is_renewed, "{name}");
            assert!(!is_renewal_due(&stored));
        }
        Ok(())
    }
}
