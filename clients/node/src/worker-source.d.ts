/** The bundled code of `worker/main.ts`. As a string, it is no file that a bundler could lose. */
declare const source: string;
export default source;
