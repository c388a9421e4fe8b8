//! Lists locks page by page, so that a listing of any length needs the memory of one page.

use bytes::Bytes;
use tonic::Code;

use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::notice;
use holdfast_messages::pb::holdfastpb::survey_request::Order;
use holdfast_messages::pb::holdfastpb::{
    ListRequest, ListResponse, Lock, RightsResponse, SurveyRequest, SurveyResponse,
};

/// The most that a member returns.
const LOCKS_PER_PAGE: i64 = 1_000;

/// The locks whose names begin with a prefix.
pub struct Pages {
    prefix: String,
    /// Where the next page begins. `None` after the last one.
    after: Option<Bytes>,
    /// Whether the user may read only parts of the prefix.
    is_partial: bool,
}

impl Pages {
    pub fn new(prefix: String) -> Pages {
        Pages { prefix, after: Some(Bytes::new()), is_partial: false }
    }

    pub fn is_complete(&self) -> bool {
        self.after.is_none()
    }

    /// There is at least one page, and any may be empty. Prints a note if only a part of the locks is listed.
    pub async fn next(
        &mut self,
        endpoints: &mut Endpoints,
    ) -> Result<Option<Vec<Lock>>, ClientError> {
        let Some(after) = self.after.take() else { return Ok(None) };
        let (locks, next) = match self.read(endpoints, &after).await {
            Err(ClientError::Refused(denied))
                if after.is_empty() && denied.code() == Code::PermissionDenied =>
            {
                if !self.has_readable_part(endpoints).await {
                    return Err(ClientError::Refused(denied));
                }
                notice::print("only the locks that your roles may read are listed");
                self.is_partial = true;
                self.read(endpoints, &after).await?
            }
            page => page?,
        };
        self.after = Some(next).filter(|next| !next.is_empty());
        Ok(Some(locks))
    }

    /// One page, and where the next one begins.
    async fn read(
        &self,
        endpoints: &mut Endpoints,
        after: &Bytes,
    ) -> Result<(Vec<Lock>, Bytes), ClientError> {
        let prefix = Bytes::from(self.prefix.clone());
        if self.is_partial {
            let request = SurveyRequest {
                prefix,
                order: Order::Name.into(),
                limit: u32::MAX,
                after: after.clone(),
                ..SurveyRequest::default()
            };
            let page: SurveyResponse =
                endpoints.call("/holdfast.v1.Inspector/Survey", request).await?;
            return Ok((page.locks, page.next));
        }
        let request = ListRequest { prefix, limit: LOCKS_PER_PAGE, after: after.clone() };
        let page: ListResponse = endpoints.call("/holdfast.v1.Locks/List", request).await?;
        Ok((page.locks, page.next))
    }

    async fn has_readable_part(&self, endpoints: &mut Endpoints) -> bool {
        let rights = endpoints.call::<RightsResponse>("/holdfast.v1.Inspector/Rights", ());
        let prefix = self.prefix.as_bytes();
        rights.await.is_ok_and(|it| it.readable.iter().any(|span| span.key.starts_with(prefix)))
    }
}

/// A table that is printed in pages, each of which is aligned by itself.
#[derive(Default)]
pub struct PagedTable {
    /// How many the last printed header had.
    columns: usize,
}

impl PagedTable {
    /// Drops the header of `page`, unless it has further columns.
    pub fn page(&mut self, page: String) -> String {
        let (header, rows) = page.split_once('\n').expect("a table has a header");
        let columns = header.split_whitespace().count();
        if columns <= self.columns {
            return rows.to_owned();
        }
        self.columns = columns;
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_repeated_only_for_further_columns() {
        let mut table = PagedTable::default();
        let pages =
            ["A  B\n1  2\n", "A    B\n100  2\n", "A  B\n", "A  B  C\n1  2  3\n", "A  B\n4  5\n"];
        let printed = pages.map(|page| table.page(page.to_owned())).concat();
        assert_eq!(printed, "A  B\n1  2\n100  2\nA  B  C\n1  2  3\n4  5\n");
    }
}
