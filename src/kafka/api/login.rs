//! `SaslHandshake` and `SaslAuthenticate`, with the mechanism PLAIN (RFC 4616).

use std::sync::Arc;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};

use super::{error_code, text};
use crate::kafka::AdmittedClient;
use crate::kafka::broker::Broker;
use crate::types::Access;
use crate::wire::seal::Withdrawal;

pub(super) struct Login {
    pub(super) access: Option<Access>,
    /// The name in `security.roles` that has given the access. Empty on a plain connection.
    pub(super) name: Arc<str>,
    /// The reason to close the connection after the response. Each connection has one attempt.
    pub(super) failure: Option<String>,
    /// The signals of the certificate and the password that the client has shown.
    pub(super) withdrawals: Vec<Withdrawal>,
    expects_password: bool,
}

impl Login {
    pub(super) fn new(access: Option<Access>) -> Login {
        Login { access, name: Arc::default(), failure: None, withdrawals: Vec::new(), expects_password: false }
    }

    pub(super) fn admit(&mut self, client: AdmittedClient) {
        self.access = Some(client.access);
        self.name = client.name;
        self.withdrawals.push(client.withdrawal);
    }

    pub(super) fn handshake(
        &mut self,
        broker: &Broker,
        request: &SaslHandshakeRequest,
        version: i16,
    ) -> SaslHandshakeResponse {
        let result = if broker.options.authenticator.is_none() {
            Err(ResponseError::IllegalSaslState)
        } else if version == 0 {
            // The password would follow outside a request. librdkafka only needs this version to be announced.
            Err(ResponseError::UnsupportedVersion)
        } else if request.mechanism.as_str() != "PLAIN" {
            Err(ResponseError::UnsupportedSaslMechanism)
        } else {
            Ok(())
        };
        self.expects_password = result.is_ok();
        SaslHandshakeResponse::default().with_error_code(error_code(&result)).with_mechanisms(vec![text("PLAIN")])
    }

    pub(super) fn authenticate(
        &mut self,
        broker: &Broker,
        request: &SaslAuthenticateRequest,
    ) -> SaslAuthenticateResponse {
        let response = SaslAuthenticateResponse::default().with_error_message(None);
        let (Some(authenticator), true) = (&broker.options.authenticator, std::mem::take(&mut self.expects_password))
        else {
            return response.with_error_code(ResponseError::IllegalSaslState.code());
        };
        let mut fields = str::from_utf8(&request.auth_bytes).unwrap_or_default().splitn(3, '\0');
        let [acts_as, user, password] = std::array::from_fn(|_| fields.next().unwrap_or_default());
        let admitted = authenticator.check_password(user, password).filter(|_| acts_as.is_empty() || acts_as == user);
        if let Some(client) = admitted {
            self.admit(client);
            return response;
        }
        self.access = None;
        let why = format!("the user {:?} is unknown, or the password is wrong; see kafka.users", format!("{user:.64}"));
        let message = Some(text(self.failure.insert(why)));
        response.with_error_code(ResponseError::SaslAuthenticationFailed.code()).with_error_message(message)
    }
}
