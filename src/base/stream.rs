//! For the wrappers of a connection that change only some of what it does.

/// Writes the methods of tokio's `AsyncRead` or `AsyncWrite` that pass each call on to the field `stream`.
#[macro_export]
macro_rules! delegate_to_stream {
    (AsyncRead) => {
        $crate::delegate_to_stream!(poll_read(buffer: &mut tokio::io::ReadBuf<'_>) -> ());
    };
    (AsyncWrite) => {
        $crate::delegate_to_stream!(poll_write(bytes: &[u8]) -> usize);
        $crate::delegate_to_stream!(poll_write_vectored(slices: &[std::io::IoSlice<'_>]) -> usize);
        $crate::delegate_to_stream!(poll_flush() -> ());
        $crate::delegate_to_stream!(poll_shutdown() -> ());

        fn is_write_vectored(&self) -> bool {
            self.stream.is_write_vectored()
        }
    };
    ($method:ident($($argument:ident: $type:ty)?) -> $output:ty) => {
        fn $method(
            mut self: std::pin::Pin<&mut Self>,
            context: &mut std::task::Context<'_>,
            $($argument: $type)?
        ) -> std::task::Poll<std::io::Result<$output>> {
            std::pin::Pin::new(&mut self.stream).$method(context, $($argument)?) }
    };
}

/// Inside an `impl http_body::Body`: takes the end and the size of the body from the field `body`.
#[macro_export]
macro_rules! delegate_to_body {
    () => {
        fn is_end_stream(&self) -> bool {
            self.body.is_end_stream()
        }

        fn size_hint(&self) -> http_body::SizeHint {
            self.body.size_hint()
        }
    };
}
