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
use crate::listener::framing::Framing;
use crate::listener::visit::{BYTES_PER_SECOND_LEAST, Call};

/// To be laid over a server's services.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChargeCalls;

#[derive(Clone, Debug)]
pub struct Charged<S>(S);

/// A request's body, as it comes.
struct Incoming {
    body: Body,
    call: Arc<Call>,
    began: Instant,
    received: usize,
    framing: Framing,
    /// The bytes that the client's share pays for.
    charged: usize,
    /// Only while more is waited for.
    patience: Option<Pin<Box<Sleep>>>,
}

/// An answer's body, of which the first part is there.
struct Outgoing {
    first: Option<Result<Frame<Bytes>, Status>>,
    body: Body,
    call: Arc<Call>,
}

/// What a call keeps beside its bytes, as was measured.
const CALL_BYTES: usize = 6 << 10;
/// For a request to come whole; and a second more for each so many bytes that have.
const BODY_DEADLINE: Duration = Duration::from_secs(10);

impl<S> Layer<S> for ChargeCalls {
    type Service = Charged<S>;

    fn layer(&self, service: S) -> Charged<S> {
        Charged(service)
    }
}

impl<S> Service<Request<Body>> for Charged<S>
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
        let bytes = CALL_BYTES + head.sum::<usize>();
        let Some(call) = peer.and_then(|peer| peer.visit.begin(bytes)).map(Arc::new) else {
            return Box::pin(std::future::ready(Ok(too_much().into_http())));
        };
        let incoming = |body| Body::new(Incoming::new(body, Arc::clone(&call)));
        let answered = self.0.call(request.map(incoming));
        Box::pin(async move {
            let (head, body) = answered.await?.into_parts();
            let mut outgoing = Outgoing { first: None, body, call };
            // What is there already: so it is known how much that is. Of a stream it may be nothing.
            let first = poll_fn(|cx| Poll::Ready(outgoing.next(cx))).await;
            if let Poll::Ready(Some(Err(refused))) = first {
                return Ok(refused.into_http());
            }
            if let Poll::Ready(first) = first {
                outgoing.first = first;
            }
            Ok(Response::from_parts(head, Body::new(outgoing)))
        })
    }
}

impl Incoming {
    fn new(body: Body, call: Arc<Call>) -> Self {
        let (began, framing) = (Instant::now(), Framing::default());
        Self { body, call, began, received: 0, framing, charged: 0, patience: None }
    }

    /// The bytes received, and the rest of the current message. tonic reserves memory for a whole
    /// message as soon as it has read the length.
    fn announced(&self) -> usize {
        self.received.saturating_add(self.framing.missing())
    }

    /// Makes the client's share pay for so many bytes in all. Returns false if that is too much.
    fn charge(&mut self, bytes: usize) -> bool {
        let has_room = bytes <= self.charged || self.call.takes(bytes - self.charged);
        if has_room {
            self.charged = self.charged.max(bytes);
        }
        has_room
    }
}

impl Outgoing {
    fn next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(frame.map(|frame| match frame?.into_data() {
            Ok(data) => self.call.answer(data).map(Frame::data).ok_or_else(too_much),
            Err(trailers) => Ok(trailers),
        }))
    }
}

impl HttpBody for Incoming {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        // A length is charged at the poll after it came, so that a service can first reject a message
        // that is too large.
        if !this.charge(this.announced()) {
            return Poll::Ready(Some(Err(too_much())));
        }
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            let for_bytes = Duration::from_secs((this.received / BYTES_PER_SECOND_LEAST) as u64);
            let until = this.began + BODY_DEADLINE + for_bytes;
            let sleep = || Box::pin(tokio::time::sleep_until(until));
            let patience = this.patience.get_or_insert_with(sleep);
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
            this.received += data.len();
            this.framing.read(data);
            if !this.charge(this.received) {
                return Poll::Ready(Some(Err(too_much())));
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl HttpBody for Outgoing {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.first.take() {
            Some(first) => Poll::Ready(Some(first)),
            None => self.next(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.body.is_end_stream()
    }
}

fn too_much() -> Status {
    Status::resource_exhausted(
        "too much of this client is under way: retry later, or at another node",
    )
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use leasehold_terms::names::ClientId;
    use tonic::Code;

    use super::*;
    use crate::listener::budget::Budget;
    use crate::listener::visit::{Room, Visit, VisitLimits};

    /// A body that announces a message, and sends nothing of it.
    struct Announcement(Option<u32>);

    impl HttpBody for Announcement {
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

    fn next(request: &mut Incoming) -> Poll<Option<Result<(), Code>>> {
        let frame = Pin::new(request).poll_frame(&mut Context::from_waker(Waker::noop()));
        frame.map_ok(drop).map_err(|status| status.code())
    }

    /// Otherwise five bytes make the node reserve a megabyte that no limit counts.
    #[tokio::test]
    async fn a_client_pays_for_a_message_from_when_it_announces_it() {
        let listener = "engines";
        let room = Room { bytes: Budget::new(10_000, listener, "bytes"), listener };
        let visit = Visit::new(ClientId::default(), room, None, VisitLimits::default(), None);
        let announce = || {
            let call = Arc::new(visit.begin(0).unwrap());
            let mut request = Incoming::new(Body::new(Announcement(Some(1_000))), call);
            assert_eq!(next(&mut request), Poll::Ready(Some(Ok(()))), "tonic sees each length");
            request
        };
        let mut first = announce();
        assert_eq!([next(&mut first), next(&mut first)], [Poll::Pending; 2]);
        assert_eq!(next(&mut announce()), Poll::Ready(Some(Err(Code::ResourceExhausted))));
        drop(first);
        assert_eq!(next(&mut announce()), Poll::Pending);
    }
}
