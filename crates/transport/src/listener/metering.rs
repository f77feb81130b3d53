//! Counts the bytes that a gRPC request has sent or announced against its client's share, and limits
//! the time to send them.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body as HttpBody, Bytes, Frame};
use hyper::{Request, Response};
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use crate::PeerInfo;
use crate::listener::connection_state::{InFlightRequest, MIN_BYTES_PER_SECOND};
use crate::listener::framing::GrpcFrameTracker;

/// To be laid over a server's services.
#[derive(Clone, Copy, Debug, Default)]
pub struct MeteringLayer;

#[derive(Clone, Debug)]
pub struct MeteredService<S>(S);

/// A request's body, as it comes.
struct MeteredRequestBody {
    body: Body,
    request: Arc<InFlightRequest>,
    started_at: Instant,
    received_bytes: usize,
    framing: GrpcFrameTracker,
    /// The bytes that the client's share pays for.
    charged_bytes: usize,
    /// Only while more is waited for.
    timeout: Option<Pin<Box<Sleep>>>,
}

/// An answer's body, of which the first part is there.
struct MeteredResponseBody {
    first_frame: Option<Result<Frame<Bytes>, Status>>,
    body: Body,
    request: Arc<InFlightRequest>,
}

/// What a call keeps beside its bytes, as was measured.
const REQUEST_OVERHEAD_BYTES: usize = 6 << 10;
/// For a request to come whole; and a second more for each so many bytes that have.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

impl<S> Layer<S> for MeteringLayer {
    type Service = MeteredService<S>;

    fn layer(&self, service: S) -> MeteredService<S> {
        MeteredService(service)
    }
}

impl<S> Service<Request<Body>> for MeteredService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let peer = request.extensions().get::<PeerInfo>();
        let head = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
        let bytes = REQUEST_OVERHEAD_BYTES + head.sum::<usize>();
        let Some(call) =
            peer.and_then(|peer| peer.connection_state.try_begin_request(bytes)).map(Arc::new)
        else {
            return Box::pin(std::future::ready(Ok(over_limit_status().into_http())));
        };
        let incoming = |body| Body::new(MeteredRequestBody::new(body, Arc::clone(&call)));
        let answered = self.0.call(request.map(incoming));
        Box::pin(async move {
            let (head, body) = answered.await?.into_parts();
            let mut outgoing = MeteredResponseBody { first_frame: None, body, request: call };
            // What is there already: so it is known how much that is. Of a stream it may be nothing.
            let first = poll_fn(|cx| Poll::Ready(outgoing.poll_next_frame(cx))).await;
            if let Poll::Ready(Some(Err(refused))) = first {
                return Ok(refused.into_http());
            }
            if let Poll::Ready(first) = first {
                outgoing.first_frame = first;
            }
            Ok(Response::from_parts(head, Body::new(outgoing)))
        })
    }
}

impl MeteredRequestBody {
    fn new(body: Body, call: Arc<InFlightRequest>) -> Self {
        let (began, framing) = (Instant::now(), GrpcFrameTracker::default());
        Self {
            body,
            request: call,
            started_at: began,
            received_bytes: 0,
            framing,
            charged_bytes: 0,
            timeout: None,
        }
    }

    /// The bytes received, and the rest of the current message. tonic reserves memory for a whole
    /// message as soon as it has read the length.
    fn announced_bytes(&self) -> usize {
        self.received_bytes.saturating_add(self.framing.missing())
    }

    /// Makes the client's share pay for so many bytes in all. Returns false if that is too much.
    fn try_charge(&mut self, bytes: usize) -> bool {
        let has_room = bytes <= self.charged_bytes
            || self.request.try_charge_request(bytes - self.charged_bytes);
        if has_room {
            self.charged_bytes = self.charged_bytes.max(bytes);
        }
        has_room
    }
}

impl MeteredResponseBody {
    fn poll_next_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(frame.map(|frame| {
            match frame?.into_data() {
                Ok(data) => self
                    .request
                    .try_charge_response(data)
                    .map(Frame::data)
                    .ok_or_else(over_limit_status),
                Err(trailers) => Ok(trailers),
            }
        }))
    }
}

impl HttpBody for MeteredRequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        // A length is charged at the poll after it came, so that a service can first reject a message
        // that is too large.
        if !this.try_charge(this.announced_bytes()) {
            return Poll::Ready(Some(Err(over_limit_status())));
        }
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            let for_bytes =
                Duration::from_secs((this.received_bytes / MIN_BYTES_PER_SECOND) as u64);
            let until = this.started_at + BODY_TIMEOUT + for_bytes;
            let sleep = || Box::pin(tokio::time::sleep_until(until));
            let patience = this.timeout.get_or_insert_with(sleep);
            if patience.deadline() != until {
                patience.as_mut().reset(until);
            }
            return patience.as_mut().poll(cx).map(|()| {
                Some(Err(Status::deadline_exceeded("the request takes too long to come")))
            });
        };
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            this.received_bytes += data.len();
            this.framing.advance(data);
            if !this.try_charge(this.received_bytes) {
                return Poll::Ready(Some(Err(over_limit_status())));
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl HttpBody for MeteredResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.first_frame.take() {
            Some(first) => Poll::Ready(Some(first)),
            None => self.poll_next_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first_frame.is_none() && self.body.is_end_stream()
    }
}

fn over_limit_status() -> Status {
    Status::resource_exhausted(
        "too much of this client is under way: retry later, or at another node",
    )
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use leasehold_types::names::ClientId;
    use tonic::Code;

    use super::*;
    use crate::listener::connection_state::{ConnectionState, ConnectionTimeouts, ListenerState};
    use crate::listener::fair_semaphore::FairSemaphore;

    /// A body that announces a message, and sends nothing of it.
    struct PrefixOnlyBody(Option<u32>);

    impl HttpBody for PrefixOnlyBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            let Some(length) = self.0.take() else { return Poll::Pending };
            let prefix = [&[0][..], &length.to_be_bytes()].concat();
            Poll::Ready(Some(Ok(Frame::data(prefix.into()))))
        }
    }

    fn poll_once(request: &mut MeteredRequestBody) -> Poll<Option<Result<(), Code>>> {
        let frame = Pin::new(request).poll_frame(&mut Context::from_waker(Waker::noop()));
        frame.map_ok(drop).map_err(|status| status.code())
    }

    /// Otherwise five bytes make the node reserve a megabyte that no limit counts.
    #[tokio::test]
    async fn a_client_pays_for_a_message_from_when_it_announces_it() {
        let listener = "engines";
        let room = ListenerState { bytes: FairSemaphore::new(10_000, listener, "bytes"), listener };
        let visit = ConnectionState::new(
            ClientId::default(),
            room,
            None,
            ConnectionTimeouts::default(),
            None,
        );
        let announce = || {
            let call = Arc::new(visit.try_begin_request(0).unwrap());
            let mut request = MeteredRequestBody::new(Body::new(PrefixOnlyBody(Some(1_000))), call);
            assert_eq!(
                poll_once(&mut request),
                Poll::Ready(Some(Ok(()))),
                "tonic sees each length"
            );
            request
        };
        let mut first = announce();
        assert_eq!([poll_once(&mut first), poll_once(&mut first)], [Poll::Pending; 2]);
        assert_eq!(poll_once(&mut announce()), Poll::Ready(Some(Err(Code::ResourceExhausted))));
        drop(first);
        assert_eq!(poll_once(&mut announce()), Poll::Pending);
    }
}
