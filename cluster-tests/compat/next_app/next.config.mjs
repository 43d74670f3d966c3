export default {
  cacheComponents: true,
  partialPrefetching: true,
  cacheHandler: `${process.cwd()}/cache-handler.mjs`,
  cacheHandlers: { default: `${process.cwd()}/use-cache-handler.mjs` },
  turbopack: { root: `${process.cwd()}/..` },
  serverExternalPackages: ['redis'],
  experimental: { cpus: 1, turbopackMinify: false, turbopackSourceMaps: false, turbopackFileSystemCacheForBuild: false },
};
