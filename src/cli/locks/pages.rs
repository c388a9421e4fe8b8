//! Lists locks page by page, so that a listing of any length needs the memory of one page.

use std::collections::VecDeque;

use bytes::Bytes;
use tonic::Code;

use super::readable::{self, Part};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::notice;
use holdfast_messages::pb::holdfastpb::{GetRequest, GetResponse, ListRequest, ListResponse, Lock};

/// The most that a member returns.
const LOCKS_PER_PAGE: usize = 1_000;

/// The locks whose names begin with a prefix.
pub struct Pages {
    /// What remains to be listed, in the order of names.
    parts: VecDeque<Part>,
    /// Where the next page begins in the first part.
    after: Bytes,
    /// The prefix, until the first page has shown whether the user may read all of it.
    unchecked: Option<Bytes>,
    only_elections: bool,
}

impl Pages {
    pub fn new(prefix: String) -> Pages {
        let prefix = Bytes::from(prefix);
        let parts = [Part::Prefix(prefix.clone())].into();
        Pages { parts, after: Bytes::new(), unchecked: Some(prefix), only_elections: false }
    }

    /// Lets the member omit other locks. The pages may still have some.
    pub fn of_elections(prefix: String) -> Pages {
        Pages { only_elections: true, ..Pages::new(prefix) }
    }

    pub fn is_complete(&self) -> bool {
        self.parts.is_empty()
    }

    /// There is at least one page, and any may be empty. Prints a note if only a part of the locks is listed.
    pub async fn next(
        &mut self,
        endpoints: &mut Endpoints,
    ) -> Result<Option<Vec<Lock>>, ClientError> {
        if self.is_complete() {
            return Ok(None);
        }
        match (self.read(endpoints).await, self.unchecked.take()) {
            (Err(ClientError::Refused(denied)), Some(prefix))
                if denied.code() == Code::PermissionDenied =>
            {
                let parts = readable::parts(endpoints, &prefix).await?;
                self.parts = parts.ok_or(ClientError::Refused(denied))?.into();
                notice::print("only the locks that your roles may read are listed");
                self.read(endpoints).await.map(Some)
            }
            (page, _) => page.map(Some),
        }
    }

    /// One page. Short parts share it, so that their rows are aligned.
    async fn read(&mut self, endpoints: &mut Endpoints) -> Result<Vec<Lock>, ClientError> {
        let mut locks = Vec::new();
        while let Some(part) = self.parts.front().filter(|_| locks.len() < LOCKS_PER_PAGE) {
            match part.clone() {
                Part::Name(name) => {
                    let found: GetResponse =
                        endpoints.call("/holdfast.v1.Locks/Get", GetRequest { name }).await?;
                    locks.extend(found.lock.filter(|it| it.holding + it.waiting > 0));
                }
                Part::Prefix(prefix) => {
                    let (limit, after) = (LOCKS_PER_PAGE as i64, self.after.clone());
                    let request =
                        ListRequest { prefix, limit, after, only_elections: self.only_elections };
                    let page: ListResponse =
                        endpoints.call("/holdfast.v1.Locks/List", request).await?;
                    locks.extend(page.locks);
                    self.after = page.next;
                    if !self.after.is_empty() {
                        break;
                    }
                }
            }
            self.parts.pop_front();
        }
        Ok(locks)
    }
}

/// A table that is printed in pages, each of which is aligned by itself.
#[derive(Default)]
pub struct PagedTable {
    /// The words of the last printed header.
    columns: Vec<String>,
}

impl PagedTable {
    /// Drops the header of `page`, unless it has other columns than the first ones of the last header.
    pub fn page(&mut self, page: String) -> String {
        let (header, rows) = page.split_once('\n').expect("a table has a header");
        let columns = Vec::from_iter(header.split_whitespace().map(str::to_owned));
        if self.columns.starts_with(&columns) {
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
        assert_eq!(table.page("A  B  D\n".to_owned()), "A  B  D\n");
    }
}
