//! Transactions whose responses have the types of their operations.

use crate::kv::{ResponseFuture, copy, select_prefix};
use crate::{Client, Code, Error, Request};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::{request_op, response_op};
use std::time::Duration;

/// An atomic if-then-else. `S` and `F` are the [`Ops`] of its two branches. `.await` sends it, and
/// fails like a [`Request`].
///
/// # Cancel safety
/// If the future is dropped, the transaction is applied either completely or not at all.
#[derive(Clone, Debug)]
#[must_use = "a transaction is sent only when it is awaited"]
pub struct Txn<S = (), F = (), C = Client> {
    request: Request<pb::TxnRequest, C>,
    success: S,
    failure: F,
}

/// The result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult<S, F> {
    /// The store's revision after the transaction. It is 0 for a nested transaction.
    pub revision: i64,
    /// The responses of the branch that ran.
    pub branch: Branch<S, F>,
}

/// The responses of one branch of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Branch<S, F> {
    /// All conditions held.
    Then(S),
    /// A condition did not hold.
    Otherwise(F),
}

impl<S, F> TxnResult<S, F> {
    /// Returns whether all conditions held.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert!(client.txn().await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn succeeded(&self) -> bool {
        matches!(self.branch, Branch::Then(_))
    }
}

impl Client {
    /// Starts a transaction. By default, a server allows 128 operations per branch. A branch must
    /// not write a key twice.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// use oxetcd_client::{Branch, Compare, Op};
    ///
    /// client.put("owner", "alice").await?;
    /// let txn = client
    ///     .txn()
    ///     .when(Compare::version("owner").equals(0))
    ///     .then(Op::put("owner", "bob"))
    ///     .otherwise(Op::get("owner"));
    /// match txn.await?.branch {
    ///     Branch::Then(_put) => unreachable!("the key exists"),
    ///     Branch::Otherwise(owner) => assert_eq!(owner.value().unwrap(), "alice"),
    /// }
    /// # Ok(()) });
    /// ```
    pub fn txn(&self) -> Txn {
        Txn { request: self.build(pb::TxnRequest::default()), success: (), failure: () }
    }
}

impl<S, F, C> Txn<S, F, C> {
    /// Adds a condition, which [`Compare`] builds. All conditions must hold.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("a", "1").await?;
    /// let exists = |key| Compare::version(key).greater_than(0);
    /// assert!(!client.txn().when(exists("b")).when(exists("a")).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn when(mut self, condition: pb::Compare) -> Self {
        self.request.message.compare.push(condition);
        self
    }
}

impl<F, C> Txn<(), F, C> {
    /// Sets the operations that run if all conditions hold.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::{Branch, Op};
    /// let result = client.txn().then((Op::put("a", "1"), Op::get("a"))).await?;
    /// let Branch::Then((_put, read)) = result.branch else { unreachable!() };
    /// assert_eq!(read.kvs[0].mod_revision, result.revision);
    /// # Ok(()) });
    /// ```
    pub fn then<S: Ops>(mut self, success: S) -> Txn<S, F, C> {
        success.encode(&mut self.request.message.success);
        Txn { request: self.request, success, failure: self.failure }
    }
}

impl<S, C> Txn<S, (), C> {
    /// Sets the operations that run if a condition does not hold.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::{Compare, Op};
    /// client.txn().when(Compare::version("a").not_equals(0)).otherwise(Op::put("a", "1")).await?;
    /// assert_eq!(client.get("a").await?.count, 1);
    /// # Ok(()) });
    /// ```
    pub fn otherwise<F: Ops>(mut self, failure: F) -> Txn<S, F, C> {
        failure.encode(&mut self.request.message.failure);
        Txn { request: self.request, success: self.success, failure }
    }
}

impl<S, F> Txn<S, F> {
    /// Limits the time of this transaction. After a timeout, it may have been applied.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let nowhere = client.with_endpoint("127.0.0.1:1");
    /// assert!(nowhere.txn().timeout(std::time::Duration::from_millis(10)).await.is_err());
    /// # Ok(()) });
    /// ```
    pub fn timeout(self, timeout: Duration) -> Self {
        Txn { request: self.request.timeout(timeout), ..self }
    }
}

fn decode_txn<S: Ops, F: Ops>(
    success: &S,
    failure: &F,
    response: pb::TxnResponse,
) -> Option<TxnResult<S::Output, F::Output>> {
    let revision = response.revision();
    let responses = &mut response.responses.into_iter();

    let branch = match response.succeeded {
        true => Branch::Then(success.decode(responses)?),
        false => Branch::Otherwise(failure.decode(responses)?),
    };
    Some(TxnResult { revision, branch })
}

impl<S: Ops, F: Ops> IntoFuture for Txn<S, F> {
    type Output = Result<TxnResult<S::Output, F::Output>, Error>;
    type IntoFuture = ResponseFuture<TxnResult<S::Output, F::Output>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let response = self.request.await?;
            decode_txn(&self.success, &self.failure, response).ok_or_else(|| Error::Rpc {
                code: Code::Internal,
                message: "the transaction's responses do not match its operations".into(),
            })
        })
    }
}

/// Builds the operations of a transaction. They have the same options as requests.
#[derive(Debug)]
pub enum Op {}

impl Op {
    /// Reads keys, including earlier writes of the same transaction.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::{Branch, Op};
    /// let result = client.txn().then(Op::get("jobs/").prefix().count_only()).await?;
    /// assert!(matches!(result.branch, Branch::Then(jobs) if jobs.count == 0));
    /// # Ok(()) });
    /// ```
    pub fn get(key: impl AsRef<[u8]>) -> Request<pb::RangeRequest, ()> {
        Request::new((), pb::RangeRequest { key: copy(key), ..Default::default() })
    }

    /// Writes a key.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Op;
    /// client.txn().then(vec![Op::put("a", "1"), Op::put("b", "2")]).await?;
    /// assert_eq!(client.get("").prefix().await?.count, 2);
    /// # Ok(()) });
    /// ```
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Request<pb::PutRequest, ()> {
        Request::new(
            (),
            pb::PutRequest { key: copy(key), value: copy(value), ..Default::default() },
        )
    }

    /// Deletes keys.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Op;
    /// client.put("old", "1").await?;
    /// client.txn().then((Op::delete("old"), Op::put("new", "1"))).await?;
    /// assert_eq!(client.get("old").await?.count, 0);
    /// # Ok(()) });
    /// ```
    pub fn delete(key: impl AsRef<[u8]>) -> Request<pb::DeleteRangeRequest, ()> {
        Request::new((), pb::DeleteRangeRequest { key: copy(key), ..Default::default() })
    }

    /// Starts a nested transaction.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::{Branch, Compare, Op};
    /// client.put("a", "1").await?;
    /// let create = |key| Op::txn().when(Compare::version(key).equals(0)).then(Op::put(key, ""));
    /// let result = client.txn().then((create("a"), create("b"))).await?;
    /// assert!(matches!(result.branch, Branch::Then((a, b)) if !a.succeeded() && b.succeeded()));
    /// # Ok(()) });
    /// ```
    pub fn txn() -> Txn<(), (), ()> {
        Txn { request: Request::new((), pb::TxnRequest::default()), success: (), failure: () }
    }
}

type Responses = std::vec::IntoIter<pb::ResponseOp>;

/// A branch of a transaction: one [`Op`], or a tuple or `Vec` of them. These can be nested.
pub trait Ops: Send + 'static {
    /// The responses, in the same shape as the operations.
    type Output;

    #[doc(hidden)]
    fn encode(&self, requests: &mut Vec<pb::RequestOp>);
    #[doc(hidden)]
    fn decode(&self, responses: &mut Responses) -> Option<Self::Output>;
}

macro_rules! single_op {
    ($request:ident as $encode:ident -> $response:ident as $decode:ident) => {
        impl Ops for Request<pb::$request, ()> {
            type Output = pb::$response;

            fn encode(&self, requests: &mut Vec<pb::RequestOp>) {
                requests.push(api::recipes::op(request_op::Request::$encode(self.message.clone())));
            }

            fn decode(&self, responses: &mut Responses) -> Option<Self::Output> {
                match responses.next()?.response? {
                    response_op::Response::$decode(response) => Some(response),
                    _ => None,
                }
            }
        }
    };
}

single_op!(RangeRequest as RequestRange -> RangeResponse as ResponseRange);
single_op!(PutRequest as RequestPut -> PutResponse as ResponsePut);
single_op!(DeleteRangeRequest as RequestDeleteRange -> DeleteRangeResponse as ResponseDeleteRange);
single_op!(TxnRequest as RequestTxn -> TxnResponse as ResponseTxn);

impl<S: Ops, F: Ops> Ops for Txn<S, F, ()> {
    type Output = TxnResult<S::Output, F::Output>;

    fn encode(&self, requests: &mut Vec<pb::RequestOp>) {
        self.request.encode(requests);
    }

    fn decode(&self, responses: &mut Responses) -> Option<Self::Output> {
        decode_txn(&self.success, &self.failure, self.request.decode(responses)?)
    }
}

impl<T: Ops> Ops for Vec<T> {
    type Output = Vec<T::Output>;

    fn encode(&self, requests: &mut Vec<pb::RequestOp>) {
        for op in self {
            op.encode(requests);
        }
    }

    fn decode(&self, responses: &mut Responses) -> Option<Self::Output> {
        self.iter().map(|op| op.decode(responses)).collect()
    }
}

macro_rules! tuple_ops {
    ($($op:ident $index:tt),*) => {
        impl<$($op: Ops),*> Ops for ($($op,)*) {
            type Output = ($($op::Output,)*);

            fn encode(&self, _requests: &mut Vec<pb::RequestOp>) {
                $(self.$index.encode(_requests);)*
            }

            fn decode(&self, _responses: &mut Responses) -> Option<Self::Output> {
                Some(($(self.$index.decode(_responses)?,)*))
            }
        }
    };
}

tuple_ops!();
tuple_ops!(A 0, B 1);
tuple_ops!(A 0, B 1, C 2);
tuple_ops!(A 0, B 1, C 2, D 3);
tuple_ops!(A 0, B 1, C 2, D 3, E 4);
tuple_ops!(A 0, B 1, C 2, D 3, E 4, F 5);

/// Builds a condition on a field of a key. `T` is the field's type. The numeric fields of a missing
/// key are 0.
#[derive(Clone, Debug)]
#[must_use]
pub struct Compare<T> {
    message: pb::Compare,
    wrap: fn(T) -> TargetUnion,
}

/// What a field of type `T` can be compared with: an `i64`, or any bytes for a value.
pub trait Operand<T> {
    #[doc(hidden)]
    fn convert(self) -> T;
}

impl Operand<i64> for i64 {
    fn convert(self) -> i64 {
        self
    }
}

impl<B: AsRef<[u8]>> Operand<Bytes> for B {
    fn convert(self) -> Bytes {
        copy(self)
    }
}

impl Compare<Bytes> {
    /// Compares the key's value. Every such condition is false for a missing key.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// let condition = Compare::value("missing").not_equals("x");
    /// assert!(!client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn value(key: impl AsRef<[u8]>) -> Compare<Bytes> {
        Compare::new(key, CompareTarget::Value, TargetUnion::Value)
    }
}

impl Compare<i64> {
    /// Compares the number of puts since the key was created.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("a", "1").await?;
    /// let condition = Compare::version("a").equals(1);
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn version(key: impl AsRef<[u8]>) -> Compare<i64> {
        Compare::new(key, CompareTarget::Version, TargetUnion::Version)
    }

    /// Compares the revision at which the key was created.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// let first = client.put("a", "1").await?;
    /// client.put("a", "2").await?;
    /// let condition = Compare::create_revision("a").equals(first.revision());
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn create_revision(key: impl AsRef<[u8]>) -> Compare<i64> {
        Compare::new(key, CompareTarget::Create, TargetUnion::CreateRevision)
    }

    /// Compares the revision of the key's last put, as in a compare-and-swap.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("a", "1").await?;
    /// let last = client.put("a", "2").await?;
    /// let condition = Compare::mod_revision("a").equals(last.revision());
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn mod_revision(key: impl AsRef<[u8]>) -> Compare<i64> {
        Compare::new(key, CompareTarget::Mod, TargetUnion::ModRevision)
    }

    /// Compares the ID of the key's lease, which is 0 if it has none.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("a", "1").await?;
    /// let condition = Compare::lease("a").equals(0);
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn lease(key: impl AsRef<[u8]>) -> Compare<i64> {
        Compare::new(key, CompareTarget::Lease, TargetUnion::Lease)
    }
}

impl<T> Compare<T> {
    fn new(key: impl AsRef<[u8]>, target: CompareTarget, wrap: fn(T) -> TargetUnion) -> Self {
        Compare {
            message: pb::Compare { key: copy(key), target: target.into(), ..Default::default() },
            wrap,
        }
    }

    fn finish(self, result: CompareResult, operand: impl Operand<T>) -> pb::Compare {
        pb::Compare {
            result: result.into(),
            target_union: Some((self.wrap)(operand.convert())),
            ..self.message
        }
    }

    /// Treats the key as a prefix: the condition must hold for every matching key. If none matches,
    /// it is evaluated as for a missing key.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("jobs/1", "done").await?;
    /// let condition = Compare::value("jobs/").prefix().equals("done");
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn prefix(mut self) -> Self {
        select_prefix(&mut self.message.key, &mut self.message.range_end);
        self
    }

    /// Holds if the field equals `operand`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("a", "1").await?;
    /// let condition = Compare::value("a").equals("1");
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn equals(self, operand: impl Operand<T>) -> pb::Compare {
        self.finish(CompareResult::Equal, operand)
    }

    /// Holds if the field differs from `operand`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("a", "1").await?;
    /// let condition = Compare::value("a").not_equals("2");
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn not_equals(self, operand: impl Operand<T>) -> pb::Compare {
        self.finish(CompareResult::NotEqual, operand)
    }

    /// Holds if the field is less than `operand`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("a", "1").await?;
    /// let condition = Compare::version("a").less_than(2);
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn less_than(self, operand: impl Operand<T>) -> pb::Compare {
        self.finish(CompareResult::Less, operand)
    }

    /// Holds if the field is greater than `operand`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::Compare;
    /// client.put("a", "1").await?;
    /// let condition = Compare::version("a").greater_than(0);
    /// assert!(client.txn().when(condition).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn greater_than(self, operand: impl Operand<T>) -> pb::Compare {
        self.finish(CompareResult::Greater, operand)
    }
}
